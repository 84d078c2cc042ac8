"""The files of one member: its identity, its log, its table and its large values."""
