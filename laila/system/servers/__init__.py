"""Addresses of database servers, and sessions with them."""
