"""Output for people: formatting, HTML, tab completion and progress."""
