"""The record that describes one mutant."""

from typing import NamedTuple


class Fault(NamedTuple):
    """A replacement in one source file, and the test that must then fail."""

    name: str
    file: str
    before: str
    after: str
    test: str
    """The test's pytest node id."""
