"""A driver that orders random transfers through one node, and reconnects when it loses the node.

``python -m tests.netns.bank.teller DIRECTORY NAME RATE`` reads the commands "run", "rush" and
"pause" from stdin, and exits when stdin closes. Each line of its output is a JSON list:

    ["order", Order]            written before the call is sent
    ["ack", transfer, Entry]    the payer's reply
    ["unknown", transfer, why]  an error after which the call may or may not have run
    ["error", transfer, why]    any other error
    ["paused"]                  no call is pending any more
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import os
import queue
import random
import signal
import sys
import threading
import time
import zlib
from itertools import count, pairwise
from typing import Any, NamedTuple

import zray
from tests.netns.bank.accounts import ACCOUNTS, NAMESPACE, Hop
from zray import errors
from zray.util import state

PENDING_MAX = 24
RUSH_S = 0.3
"""How long a teller orders transfers as fast as it can, so that a fault hits calls in flight."""
LARGE_BYTES = 1 << 20
RETRY_S = 0.3
STUCK_S = 20.0
"""A teller that cannot pause for this long explains its oldest call on stderr."""
ACTOR_ERRORS = (errors.ActorDiedError, errors.ActorUnavailableError)
NODE_ERRORS = (errors.NodeDiedError, errors.NodeStartError)


class Order(NamedTuple):
    """A transfer as the teller has ordered it."""

    transfer: str
    payer: str
    hops: list[Hop]
    amount: int
    checksum: int


def log(*row: Any) -> None:
    print(json.dumps(row), flush=True)


class Teller:
    """Orders `rate` transfers a second on average."""

    def __init__(self, directory: str, name: str, rate: float) -> None:
        self._directory, self._name, self._rate = directory, name, rate
        self._rng, self._numbers = random.Random(name), count()
        self._pending: dict[Any, str] = {}
        self._handles: dict[str, Any] = {}
        self._commands: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._is_running, self._rush_until = False, 0.0

    def read_commands(self) -> None:
        for line in sys.stdin:
            self._commands.put(line.strip())
        os._exit(0)

    def run(self) -> None:
        while True:
            try:
                with zray.init(self._directory, namespace=NAMESPACE, log_to_driver=False):
                    while True:
                        self._step()
            except NODE_ERRORS as error:
                self._abandon(error)
            self._obey(RETRY_S)

    def _abandon(self, error: Exception) -> None:
        for transfer in self._pending.values():
            log("unknown", transfer, type(error).__name__)
        self._pending.clear()
        self._handles.clear()

    def _obey(self, timeout_s: float) -> None:
        """Wait for a command, and carry it out."""
        try:
            command = self._commands.get(timeout=timeout_s if self._is_running else None)
        except queue.Empty:
            return
        self._is_running = command != "pause"
        if command == "rush":
            self._rush_until = time.monotonic() + RUSH_S
        elif command == "pause":
            try:
                self._collect(len(self._pending), timeout_s=STUCK_S)
                for reply in [*self._pending][:1]:
                    with contextlib.suppress(errors.ZrayError):
                        print(state.why(reply), file=sys.stderr, flush=True)
                self._collect(len(self._pending), timeout_s=None)
            finally:
                log("paused")

    def _step(self) -> None:
        is_rushing = time.monotonic() < self._rush_until
        self._obey(0 if is_rushing else self._rng.expovariate(self._rate))
        self._collect(1, timeout_s=0.01 if len(self._pending) == PENDING_MAX else 0)
        self._collect(len(self._pending), timeout_s=0)
        if self._is_running and len(self._pending) < PENDING_MAX:
            self._order()

    def _order(self) -> None:
        rng = self._rng
        route = rng.sample(sorted(ACCOUNTS), rng.choice((2, 2, 3)))
        payer = route[0]
        if payer not in self._handles:
            try:
                self._handles[payer] = zray.get_actor(payer)
            except (errors.ActorNotFoundError, errors.GcsError, *ACTOR_ERRORS):
                return
        hops = [(to, by < to and rng.random() < 0.6) for by, to in pairwise(route)]
        attachment = rng.randbytes(LARGE_BYTES if rng.random() < 0.01 else 8)
        transfer, amount = (
            f"{self._name}.{next(self._numbers)}",
            rng.choice((0, rng.randint(1, 999))),
        )
        log("order", Order(transfer, payer, hops, amount, zlib.crc32(attachment)))
        reply = self._handles[payer].pay.remote(transfer, hops, amount, attachment)
        self._pending[reply] = transfer

    def _collect(self, number: int, timeout_s: float | None) -> None:
        if not self._pending:
            return
        ready, _ = zray.wait([*self._pending], num_returns=number, timeout=timeout_s)
        for reply in ready:
            transfer = self._pending.pop(reply)
            try:
                log("ack", transfer, zray.get(reply))
            except errors.ZrayError as error:
                is_expected = isinstance(error, ACTOR_ERRORS + NODE_ERRORS)
                if is_expected and not isinstance(error, errors.TaskError | errors.ReplayError):
                    log("unknown", transfer, type(error).__name__)
                else:
                    log("error", transfer, f"{type(error).__name__}: {error}")


if __name__ == "__main__":
    faulthandler.register(signal.SIGUSR1)
    teller = Teller(sys.argv[1], sys.argv[2], float(sys.argv[3]))
    threading.Thread(target=teller.read_commands, daemon=True).start()
    teller.run()
