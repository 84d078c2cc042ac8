"""The interface of all pools, and what is built on it: histories, manifests, expiry and listings.

Policies and links need only this package. The backends are in `laila.pools`, above both.
"""
