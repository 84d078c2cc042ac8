"""What clusters do to pods every week: evictions, drains, rolling updates, scaling, and lost volumes."""
