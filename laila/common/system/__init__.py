"""The operating system: durable files, mounts, the home directory, forks and macOS."""
