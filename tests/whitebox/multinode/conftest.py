"""Reuses the fixtures of tests/multinode."""

from tests.multinode.conftest import cluster, place, two_nodes

__all__ = ["cluster", "place", "two_nodes"]
