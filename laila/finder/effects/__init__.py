"""The judge of a test command: recordings in, findings out. It does no I/O, so a saved case can be judged again.

Start with `recording` for the input, `findings` for the output, and `judge`. `checks/` compares a trial with other
runs, and `conventions` lists every guess about what a correct service may do.
"""
