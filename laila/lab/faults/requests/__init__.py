"""Faults that are aimed at a single request, or at its reply."""
