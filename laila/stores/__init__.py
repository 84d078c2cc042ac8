"""Stores: signed artifacts that many programs share by name, on a volume, in a pool or on replicas.

It may import `locks` and the packages below it. Start reading at `lineage.py`, which has the rules for versions.
"""
