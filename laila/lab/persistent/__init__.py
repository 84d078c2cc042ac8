"""A lab that keeps running between commands: what it looks like now, what has happened in it, and what a user can do.

`view.py` looks at it, and `recorder.py` writes each change to its `EventLog`. `actions.py` injects, heals and starts.
The commands, the live page in `server.py` and the report of `laila lab down` are built on these.
"""
