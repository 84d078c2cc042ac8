"""A user's own command, such as a test suite, as the workload of a campaign."""
