"""Stores: signed artifacts that many programs share by name, on a volume, in a pool or on replicas.

It may import `locks` and the packages below it. Start reading at `base.py`, which has the verbs, and then at
`lineage.py`, which has the rule for versions.
"""
