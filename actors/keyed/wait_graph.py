"""Finds deadlocks in the wait-for graph of a shard's keys, by graph reduction."""

from collections.abc import Callable, Iterable
from typing import NamedTuple


class Wait(NamedTuple):
    """A wait for some calls to keys of the same shard."""

    calls: dict[int, bytes]
    """The key of each call, by the call's number."""
    spare: int
    """The number of those that may stay unanswered."""


def deadlocked_keys(start: bytes, waits_of: Callable[[bytes], Iterable[Wait]]) -> list[bytes]:
    """Return the keys that keep `start` waiting for ever, itself first, or else an empty list."""
    blocked, stack, waiters = dict[bytes, list[Wait]](), [start], dict[bytes, list[bytes]]()
    while stack:
        if (key := stack.pop()) not in blocked:
            blocked[key] = [*waits_of(key)]
            for target in (each for wait in blocked[key] for each in wait.calls.values()):
                waiters.setdefault(target, []).append(key)
                stack.append(target)
    if start not in waiters:
        return []
    unchecked = dict.fromkeys(blocked)
    while unchecked:
        key, _none = unchecked.popitem()
        if key in blocked and all(
            sum(each in blocked for each in wait.calls.values()) <= wait.spare
            for wait in blocked[key]
        ):
            del blocked[key]
            unchecked.update(dict.fromkeys(waiters.get(key, ())))
    return [*blocked] if start in blocked else []
