"""Runs a program under a lock, so that only one copy is active: the work of `laila lock`.

It takes two processes. The *wrapper* holds the lock. The *guard* is its child, and the parent of the command:

    laila lock scheduler -- celery beat       the wrapper: renews the lock, and passes on signals
    └── python guard.py                       the guard: stops the command before the lease ends
        └── celery beat
            └── its children

One process is not enough, because nothing would stop the command after that process is killed or paused. With two,
each covers for the other:

- The wrapper is killed. The guard sees their socket close, and stops the command. A lease outlasts that. A lock file
  or a connection to PostgreSQL would be released at once, so the guard keeps a copy of its descriptor open.
- The wrapper is paused, or cut off from the server. The guard hears of no renewal, and stops the command in time.
- The guard is killed. Its orphans go to the wrapper, which kills them before it releases the lock.
- The guard is paused. The wrapper continues it.
- The wrapper's process group is killed. The guard has a session of its own, so this is the first case.
- Both are killed. The kernel kills the command and, unless it shares a terminal, its process group. Other descendants
  survive. They keep a lock file locked, but cannot keep a lock on a server.

Start reading at `wrapper.py`.
"""
