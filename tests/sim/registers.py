"""Keys that all nodes of a simulation write, read, swap and delete, and whether it had an order.

What    Registers has a node make a call on one of a few keys, and writes down what it is told, for
        the judge of tests/history.py.
Never   takes an error for an answer: such a call may have happened, or happen still.
"""

from __future__ import annotations

import random
from itertools import count
from typing import Any, Protocol

from tests.history import Operation, fault_in
from zray.brokers.gcs.commands import Command
from zray.brokers.gcs_client.session import GcsSession
from zray.errors import GcsError

KEYS = (b"a", b"b")
NAMESPACE = "shared"
CALLS = ("put", "put", "add", "get", "get", "get", "swap", "delete")


class _Clock(Protocol):
    now: float


class Registers:
    """See the module's docstring.

    Args:
        clock: of the simulation.
        luck: decides what is called.
    """

    def __init__(self, clock: _Clock, luck: random.Random) -> None:
        self._clock, self._luck = clock, luck
        self._numbers = count()
        self._last: dict[bytes, bytes] = {}
        """The value that somebody has been told last: a swap may find it still."""
        self.history: list[Operation] = []

    def ask(self, client: str, session: GcsSession, *, reads_only: bool = False) -> None:
        """Have a node make one call."""
        luck = self._luck
        key, name = luck.choice(KEYS), "get" if reads_only else luck.choice(CALLS)
        value = b"%d" % next(self._numbers)
        arguments: tuple[Any, ...] = ()
        if name in ("put", "add"):
            command = Command("KV_PUT", (NAMESPACE, key, value, name == "put"))
            arguments = (value,)
        elif name == "swap":
            arguments = (self._last.get(key, b""), value)
            command = _swap(key, *arguments)
        else:
            command = Command("KV_GET" if name == "get" else "KV_DELETE", (NAMESPACE, key))
        begin = self._clock.now

        def done(result: Any, error: GcsError | None) -> None:
            told = (client, name, key.decode(), arguments, begin)
            if error is not None:
                self.history.append(Operation(*told))
                return
            result = result[0] if name == "swap" else result
            if name == "get" and result is not None:
                self._last[key] = result
            self.history.append(Operation(*told, self._clock.now, result))

        session.request(command, done)

    def check(self) -> None:
        """Raise AssertionError where no order explains what was told."""
        fault = fault_in(self.history)
        assert not fault, fault


def _swap(key: bytes, old: bytes, new: bytes) -> Command:
    place = NAMESPACE.encode() + b"\0" + key
    return Command("TRANSACT", ([["kv", place, "value", old]], [["put", "kv", place, new]], []))
