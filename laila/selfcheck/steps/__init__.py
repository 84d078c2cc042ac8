"""The steps of laila's own check that no history can judge."""
