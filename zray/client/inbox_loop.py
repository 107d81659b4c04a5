"""The event loop that reads an inbox: of a worker's async actors, or of the program itself.

What    InboxLoop has what a client has to tell such a loop.
Never   decides.
"""

from __future__ import annotations

from collections.abc import Callable

from zray._records import define


def _nothing() -> None:
    """Most loops need not hear of it."""


@define
class InboxLoop:
    """Where a loop reads the inbox, and no thread of ours does.

    Args:
        sends_soon: whether the caller is on the loop, which then sends what has gathered at the end
            of its turn.
        released: somebody else has read the inbox (any thread), and may have left messages.
        before_endless: somebody is about to wait without a timeout; raises where the loop would
            stand still.
        before_close: the session ends.
    """

    sends_soon: Callable[[], bool]
    released: Callable[[], None]
    before_endless: Callable[[], None] = _nothing
    before_close: Callable[[], None] = _nothing
