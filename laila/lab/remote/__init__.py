"""The one program that the lab runs on other machines, in containers and in pods.

Those do not have laila, so this package is sent as a zip file (`drivers/remote_program.py`), with the entry points in
`__main__.py`. It imports nothing else of laila but `system.json_lines`, and needs only the standard library of Python
3.9. The exception is the relay (`interceptor.py` and what it imports), which needs Python 3.11 and the libraries of
`protocols/`.
"""
