"""The races of tests that send real requests to the services of a compose file.

`planning` picks the requests from a recording, and `search` tries them. `rewind` is the fast stage, which undoes rows.
`rerun` is the slow one, which runs the test again.
"""
