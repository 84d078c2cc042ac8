"""Signed artifacts that many programs share: on one volume, or on replicas."""
