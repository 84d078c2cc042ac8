"""Backups of a running store: their file format, where they are kept, and how they are taken and restored."""
