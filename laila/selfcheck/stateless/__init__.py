"""The checks of stateless nodes in front of PostgreSQL or S3."""
