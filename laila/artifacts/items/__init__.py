"""The items of an artifact: the methods that add them, and how they are encoded, encrypted and searched."""
