"""Reuses the fixtures of tests/cluster."""

from tests.cluster.conftest import (
    memory_comes_back,
    node,
    own_node,
    place,
    pytest_generate_tests,
    pytest_runtest_setup,
)

__all__ = [
    "memory_comes_back",
    "node",
    "own_node",
    "place",
    "pytest_generate_tests",
    "pytest_runtest_setup",
]
