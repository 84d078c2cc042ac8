"""Run a lab: start the nodes, run steps and trials on them, save the report, and clean up.

Start reading at `LabController.run`. `plan` says what to run, and `steps` defines its units. `trial` combines clients
(`client`), faults and the watch on unexpected exits (`exits`). Nothing here depends on the system under test.
"""
