"""Secrets, credentials, identities and certificates. Start reading at `keyring.py`."""
