"""Backups of artifacts, tasks and entries. A backup of any kind of storage can be restored into any other.

Start reading at `site.py`. dump.py and restore.py work on such a site: a directory (volume_site.py), or a pool or
replicas (table_site.py). entry_restore.py restores a pool's entries. archive.py has the file format, and locations.py
the places where such files are kept.
"""
