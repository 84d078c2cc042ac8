"""The backends that come with laila: memory, a directory, SQLite, Redis, PostgreSQL and S3."""
