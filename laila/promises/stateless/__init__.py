"""The checks of stateless nodes in front of PostgreSQL, Redis or S3."""
