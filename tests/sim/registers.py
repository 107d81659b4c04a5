"""A register workload for the Raft simulation, checked for linearizability.

All nodes put, get, swap and delete a few shared keys, and tests/history.py checks the recorded
history. A failed operation is indeterminate: it may have taken effect, or may do so later.
"""

import random
from itertools import count
from typing import Any, Protocol

from tests.history import Operation, find_violation
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.commands import Command
from zray.brokers.gcs_client.session import GcsSession
from zray.errors import GcsError

KEYS = (b"a", b"b")
NAMESPACE = "shared"
CALLS = ("put", "put", "add", "get", "get", "get", "swap", "delete")


class _Clock(Protocol):
    now: float


class Registers:
    """Issues random operations, and records their history.

    Args:
        clock: the simulation's clock.
        rng: the RNG that picks the operations.
    """

    def __init__(self, clock: _Clock, rng: random.Random) -> None:
        self._clock, self._rng = clock, rng
        self._numbers = count()
        self._last: dict[bytes, bytes] = {}
        """The last value read from each key, so that a swap has a chance to succeed."""
        self.history: list[Operation] = []

    def request(self, client: str, session: GcsSession, *, reads_only: bool = False) -> None:
        """Issue one random operation through a node's session."""
        rng = self._rng
        key, name = rng.choice(KEYS), "get" if reads_only else rng.choice(CALLS)
        value = b"%d" % next(self._numbers)
        arguments: tuple[Any, ...] = ()
        if name in ("put", "add"):
            command = gcs_commands.KvPut(NAMESPACE, key, value, name == "put")
            arguments = (value,)
        elif name == "swap":
            arguments = (self._last.get(key, b""), value)
            command = _swap(key, *arguments)
        else:
            command = (gcs_commands.KvGet if name == "get" else gcs_commands.KvDelete)(
                NAMESPACE, key
            )
        begin = self._clock.now

        def done(result: Any, error: GcsError | None) -> None:
            fields = (client, name, key.decode(), arguments, begin)
            if error is not None:
                self.history.append(Operation(*fields))
                return
            result = result[0] if name == "swap" else result
            if name == "get" and result is not None:
                self._last[key] = result
            self.history.append(Operation(*fields, self._clock.now, result))

        session.request(command, done)

    def check(self) -> None:
        """Assert that the history is linearizable."""
        fault = find_violation(self.history)
        assert not fault, fault


def _swap(key: bytes, old: bytes, new: bytes) -> Command:
    place = NAMESPACE.encode() + b"\0" + key
    return gcs_commands.Transact([["kv", place, "value", old]], [["put", "kv", place, new]], [])
