"""Files that are loaded into the user's test runner, on this machine or in a container. None may import laila."""
