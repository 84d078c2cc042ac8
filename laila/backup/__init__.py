"""Backups of artifacts, tasks and entries. A backup of any kind of storage can be restored into any other.

archive.py has the file format, and locations.py the places where such files are kept. dump.py and restore.py work on a
`Site` (site.py), which is a directory (volume_site.py), or a pool or replicas (table_site.py).
"""
