"""What the other packages need of the machine: files, memory, processes, threads, clocks and the terminal.

It knows nothing of entries, peers or labs, and may import only `codec` and `errors`. Its modules are largely
independent of each other. Start reading at `files/durable_files.py`, which every acknowledged write passes through.
"""
