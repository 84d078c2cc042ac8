"""The lab: it starts real nodes, gives them work, breaks them, and gives a verdict with evidence.

Topologies are data (`topology`), drivers start them (`drivers`), a client program works beside each node (`clients`),
checks judge (`checks`), and a run leaves a folder with a report (`runner`, `report`). No other part of laila imports
this package. Importing it loads no driver: container libraries come with `pip install laila-kit[lab]` and are loaded
when used.
"""
