"""Real nodes for the tests of this directory."""

from tests.node.conftest import cluster, nodes

__all__ = ["cluster", "nodes"]
