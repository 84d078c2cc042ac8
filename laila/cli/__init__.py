"""The `laila` command.

It owns the arguments and the output of every command, and nothing that a library user would miss. It may import every
other package, and a command imports only what it uses. Start reading at `main.py`, and then at `command.py`.
"""
