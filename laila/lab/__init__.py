"""The lab: it starts real nodes, gives them work, injects faults, and returns a verdict with evidence.

A `topology` describes the nodes, and one of the `drivers` starts them. `workloads` say what clients do, `faults` break
things, `history` records every operation, and the `checkers` judge it. `run` ties these together (start reading at
`run.lab.LabController`), and `report` writes the result.

Importing this package loads no driver. The container libraries come with `pip install laila-kit[lab]`, and are imported
on first use.

It knows nothing of laila's nodes: it may import only `system` and `errors`.
"""
