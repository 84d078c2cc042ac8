"""Signed artifacts on replicas, and backups of a replicated store."""
