"""Notices that a method subscribes to a new prefix while it keeps one from an earlier run.

A user who edits a prefix expects it to replace the old one, but a stored subscription lasts until
unsubscribe(). A program that repeats its subscriptions, in any order, has no new prefix, unless it
has unsubscribed one. An actor or a shard therefore records that, and never warns again.
"""

import logging
from collections.abc import Iterable
from itertools import islice

from zray.protocol import knobs

_NAMED_PREFIXES = knobs.tunes(3)
"""The number of prefixes that the warning names."""


class KeptPrefixes:
    """The prefixes of one method and topic that no call of this run has named. It does no I/O."""

    def __init__(self, stored: Iterable[bytes] = ()) -> None:
        self._prefixes = dict.fromkeys(stored)

    def on_subscribe(self, prefix: bytes, *, is_new: bool) -> list[bytes]:
        """Return some of the kept prefixes, if it is time to warn of them."""
        self._prefixes.pop(prefix, None)
        if not is_new:
            return []
        kept, self._prefixes = self._prefixes, {}
        return [*islice(kept, _NAMED_PREFIXES)]


def warn_of_kept(subscriber: str, topic: str, prefix: bytes, kept: list[bytes]) -> None:
    new, *old = (repr(each.decode(errors="backslashreplace")) for each in (prefix, *kept))
    logging.getLogger("zray").warning(
        "zray: %s subscribes to the prefix %s of topic %r, and keeps the subscriptions of an"
        " earlier run, such as %s. Call unsubscribe(method, prefix) to end one",
        *(subscriber, new, topic, ", ".join(old)),
    )
