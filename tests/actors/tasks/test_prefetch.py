"""Tests the prefetching and release of the arguments of queued tasks."""

import threading
from collections import deque
from typing import Any

from tests.argument_records import record
from tests.offline import AllParts
from zray.actors.tasks.prefetch import Prefetcher
from zray.protocol import outcome
from zray.protocol.purposes import Purpose

CALLER = b"callcall"


class References:
    def __init__(self) -> None:
        self.held: list[bytes] = []

    def ref_key_of(self, identity: bytes) -> bytes:
        return identity

    def restore(self, key: bytes) -> None:
        self.held.append(key)


class Runtime(AllParts):
    """The parts of a runtime that prefetching uses."""

    def __init__(self) -> None:
        self.session = self
        self.references = References()
        self.lock = threading.Lock()
        self.garbage: deque[bytes] = deque()
        self.asked: list[tuple[list[bytes], int]] = []
        self.flushes = 0

    def locate(self, keys: list[bytes], purpose: int) -> None:
        self.asked.append((keys, purpose))

    def flush(self) -> None:
        self.flushes += 1


def _call(*objects: bytes) -> bytes:
    filled = {at: (each, outcome.REMOTE_OUTCOME) for at, each in enumerate(objects)}
    return record(entries=filled).pack()


def _made() -> tuple[Any, Any]:
    runtime: Any = Runtime()
    return Prefetcher(runtime), runtime


def test_remote_arguments_are_requested_once_at_the_lowest_priority() -> None:
    prefetch, runtime = _made()
    ahead = [((CALLER, 1), _call(b"a" * 16, b"b" * 16)), ((CALLER, 2), b"\x80plain")]
    prefetch.request(ahead)
    prefetch.request(ahead)
    assert runtime.asked == [([b"a" * 16, b"b" * 16], Purpose.PREFETCH)]
    assert runtime.references.held == [b"a" * 16, b"b" * 16]
    assert runtime.flushes == 1


def test_arguments_of_finished_or_stolen_tasks_are_released() -> None:
    prefetch, runtime = _made()
    prefetch.request([((CALLER, 1), _call(b"a" * 16)), ((CALLER, 2), _call(b"b" * 16))])
    prefetch.drop((CALLER, 1))
    assert list(runtime.garbage) == [b"a" * 16]
    prefetch.request([((CALLER, 3), _call(b"c" * 16))])
    assert list(runtime.garbage) == [b"a" * 16, b"b" * 16]
    prefetch.clear()
    assert list(runtime.garbage) == [b"a" * 16, b"b" * 16, b"c" * 16]
    assert not prefetch.refs
