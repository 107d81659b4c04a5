"""The purpose of a LOCATE request, which decides whether and how urgently an object is pulled."""

from enum import IntEnum


class Purpose(IntEnum):
    """A priority: lower is more urgent, and the most urgent request for an object counts."""

    GET = 0
    """A process is waiting for the value now."""
    ARGUMENT = 1
    """A task or call that is about to start needs the value."""
    PREFETCH = 2
    """A queued task will need the value."""
    PLACE = 3
    """The process only needs to know that the value exists somewhere."""


PULLED = (Purpose.GET, Purpose.ARGUMENT, Purpose.PREFETCH)
"""The purposes for which the node pulls the value."""
