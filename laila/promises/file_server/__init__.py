"""The check of laila on a real NFS or SMB server, whose clients are namespaces of this kernel."""
