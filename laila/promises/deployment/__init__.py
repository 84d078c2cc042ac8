"""What a check knows about a deployment: who reaches which of its places, and what its copy lacks."""
