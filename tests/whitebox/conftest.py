"""Tests that run real processes and also use zray's internals.

These tests forge messages, inject interrupts, patch constants or count internal calls, so they
change with the design. Each subdirectory reuses the fixtures of the end-to-end suite of its name.
"""

from pathlib import Path

import pytest

HERE = Path(__file__).parent


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give every test in this directory the marker "cluster"."""
    for item in items:
        if HERE in item.path.parents:
            item.add_marker(pytest.mark.cluster)
