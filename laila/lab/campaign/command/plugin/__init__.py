"""The directory that a command gets on its PYTHONPATH. It holds nothing else, so that it hides no other module."""
