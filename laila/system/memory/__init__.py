"""Large values: buffers in memory, and the files that take their place."""
