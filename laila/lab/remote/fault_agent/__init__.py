"""The fault agent: it breaks the network and the mounts of one node, and undoes everything that it did.

It needs root. It can run on a container's host, where it enters the container's namespaces (`--pid`), in a sidecar that
shares the node's network, or on a machine behind ssh. It reads operations as JSON lines from its input and answers on
its output; `agent.OPERATIONS` lists them. An operation that fails gets an error with a reason.

The agent undoes all faults when its input ends, on SIGTERM, and when its lease expires without renewal. Chains in the
kernel have the fault's name, LAILA-<id>, so another agent can clear what a killed agent left. A child process holds
delayed packets; if it dies, they pass.
"""
