"""Reuses the fixtures of tests/compat."""

from tests.compat.conftest import nodes

__all__ = ["nodes"]
