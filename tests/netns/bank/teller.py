"""A driver that orders random transfers through one node, and reconnects when it loses the node.

``python -m tests.netns.bank.teller LOG NAME RATE INGREDIENT...`` reads the commands "run", "rush"
and "pause" from stdin, and exits when stdin closes. Each line of its log is a JSON list:

    ["order", Order]            written before the call is sent
    ["ack", transfer, Entry]    the payer's reply
    ["unknown", transfer, why]  an error after which the call may or may not have run
    ["cut short", transfer]     the stored outcome of a request that a deadline has cancelled
    ["read", Entry, view]       the reply of a read-only method, called after that entry's "ack"
    ["undone", transfer]        zray.kill() has ended the call
    ["error", transfer, why]    any other error
    ["deleted", key]            a key that must never exist again
    ["paused"]                  no call is pending any more
"""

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
from tests.netns.bank.accounts import (
    ACCOUNTS,
    DOOMED,
    GHOST_S,
    GROUPS,
    KEYS,
    LARGE_BYTES,
    NAMESPACE,
    PAYEES,
    WAITING,
    Directory,
    Entry,
    Hop,
)
from tests.netns.hosts import NODE_DIRECTORY
from zray import errors
from zray.util import state

PENDING_MAX = 24
RUSH_S = 0.3
"""How long a teller orders transfers as fast as it can, so that a fault hits calls in flight."""
RETRY_S = 0.3
STUCK_S = 20.0
"""A teller that cannot pause for this long explains its oldest call on stderr."""
ACTOR_ERRORS = (errors.ActorDiedError, errors.ActorUnavailableError)
NODE_ERRORS = (errors.NodeDiedError, errors.NodeStartError)
AWAY_ERRORS = (errors.ActorNotFoundError, errors.GcsError, *ACTOR_ERRORS, *NODE_ERRORS)
CREDITS = {
    "one_way": 3,
    "awaited": 6,
    "timers": 1,
    "topics": 1,
    "drains": 1,
    "tasks": 1,
    "steps": 6,
}
"""The ingredients by which a credit travels, and their weights."""
INTERRUPTIONS = ("cancel", "deadline", "kill", "client_retries")
DELETIONS = ("deletes", "deleted_subscribers", "deleted_tasks")
_PAUSE_S = 0.03
"""How long some payers go on after their transfer, so that an interruption or a fault hits them."""
_TIMEOUT_MAX_S = 600.0
_ERRORS = {"cancel": errors.TaskCancelledError, "deadline": errors.DeadlineExceededError}


class Order(NamedTuple):
    """A transfer as the teller has ordered it."""

    transfer: str
    payer: str
    hops: list[Hop]
    amount: int
    checksum: int
    interruption: str


class Request(NamedTuple):
    """One attempt of an order whose request id is the name of its transfer."""

    order: Order
    arguments: tuple[Any, ...]
    timeout_s: float
    is_repeat: bool = False
    is_answered: bool = False
    """Whether an earlier attempt has got the outcome."""

    def repeated(self) -> Request:
        return self._replace(timeout_s=min(3 * self.timeout_s, _TIMEOUT_MAX_S), is_repeat=True)


class Teller:
    """Orders `rate` transfers a second on average."""

    def __init__(self, path: str, name: str, rate: float, ingredients: list[str]) -> None:
        self._path, self._name, self._rate = path, name, rate
        self._ingredients = ingredients
        self._rng, self._numbers = random.Random(name), count()
        self._pending: dict[Any, Order] = {}
        self._requests: dict[Any, Request] = {}
        self._reads: dict[Any, Entry] = {}
        self._repeats: list[Request] = []
        """The requests to send again later, so that faults come between their attempts."""
        self._directory = Directory()
        self._commands: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._is_running, self._rush_until = False, 0.0

    def _log(self, *row: Any) -> None:
        with open(self._path, "a") as file:
            file.write(f"{json.dumps(row)}\n")

    def read_commands(self) -> None:
        for line in sys.stdin:
            self._commands.put(line.strip())
        os._exit(0)

    def run(self) -> None:
        while True:
            try:
                with zray.init(NODE_DIRECTORY, namespace=NAMESPACE, log_to_driver=False):
                    while True:
                        self._step()
            except NODE_ERRORS as error:
                self._abandon(error)
            self._obey(RETRY_S)

    def _abandon(self, error: Exception) -> None:
        for order in self._pending.values():
            self._log("unknown", order.transfer, type(error).__name__)
        self._repeats += [each.repeated() for each in self._requests.values()]
        self._pending.clear()
        self._requests.clear()
        self._reads.clear()
        self._directory.actors.clear()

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
                while self._pending:
                    self._collect(len(self._pending), timeout_s=None)
            finally:
                self._log("paused")

    def _step(self) -> None:
        is_rushing = time.monotonic() < self._rush_until
        self._obey(0 if is_rushing else self._rng.expovariate(self._rate))
        self._collect(1, timeout_s=0.01 if len(self._pending) >= PENDING_MAX else 0)
        self._collect(len(self._pending), timeout_s=0)
        if self._is_running and len(self._pending) < PENDING_MAX:
            with contextlib.suppress(errors.ActorNotFoundError, errors.GcsError, *ACTOR_ERRORS):
                if deletion := self._draw(DELETIONS, 0.02):
                    self._delete_a_guest(deletion)
                elif self._rng.random() < min(0.01 * len(self._repeats), 0.5):
                    self._request(self._repeats.pop(0))
                else:
                    self._order()

    def _draw(self, ingredients: tuple[str, ...], probability: float) -> str:
        """Return one of the ingredients, each with this probability if it is selected, or ""."""
        drawn = self._rng.choice(ingredients)
        is_drawn = self._rng.random() < probability * len(ingredients)
        return drawn if is_drawn and drawn in self._ingredients else ""

    def _hops(self, route: list[str], interruption: str) -> list[Hop]:
        hops: list[Hop] = []
        for payer, payee in pairwise(route):
            ways = {each for each in CREDITS if each in self._ingredients}
            if ACCOUNTS.index(payer) > ACCOUNTS.index(payee):
                ways -= {*WAITING}
            if not payer.startswith("async"):
                ways -= {"tasks"}
            if interruption == "client_retries":
                ways -= {"tasks"}  # That task would outlive a method that has no effect yet.
            elif interruption and not hops:  # These await between the two halves of a transfer.
                kills_tasks = interruption == "kill" and "killed_tasks" in self._ingredients
                ways -= {"drains"} if kills_tasks else {"drains", "tasks"}
                ways -= {"steps"} if interruption == "cancel" else set()
            choices = sorted(ways) or ["one_way"]
            hops.append((payee, *self._rng.choices(choices, [CREDITS[each] for each in choices])))
            if hops[-1][1] == "drains":
                break
        return hops

    def _order(self) -> None:
        rng = self._rng
        interruption = self._draw(INTERRUPTIONS, 0.04)
        route = rng.sample(PAYEES, rng.choice((2, 2, 3)))
        if interruption == "kill":
            route[0] = rng.choice(DOOMED)
        elif interruption == "client_retries":  # Only keys take request ids.
            route[0] = rng.choice([each for each in KEYS if each not in route[1:]])
        payer, hops = self._directory[route[0]], self._hops(route, interruption)
        attachment = rng.randbytes(LARGE_BYTES if rng.random() < 0.01 else 8)
        transfer, amount = (
            f"{self._name}.{next(self._numbers)}",
            rng.choice((0, rng.randint(1, 999))),
        )
        amount *= hops[0][1] != "steps"
        order = Order(transfer, route[0], hops, amount, zlib.crc32(attachment), interruption)
        self._log("order", order)
        pause_s = _PAUSE_S if interruption or rng.random() < 0.2 else 0.0
        after_s = rng.uniform(0.001, _PAUSE_S)
        if interruption == "client_retries":
            self._request(
                Request(order, (transfer, hops, amount, attachment, pause_s), after_s / 2)
            )
            return
        pay = payer.pay.options(timeout=after_s) if interruption == "deadline" else payer.pay
        reply = pay.remote(transfer, hops, amount, attachment, pause_s)
        self._pending[reply] = order
        if interruption == "cancel":
            zray.wait([reply], timeout=after_s)
            zray.cancel(reply)
        elif interruption == "kill":
            zray.wait([reply], timeout=after_s)
            zray.kill(payer)

    def _request(self, request: Request) -> None:
        order = request.order
        try:
            pay = self._directory[order.payer].pay
            pay = pay.options(request_id=order.transfer, timeout=request.timeout_s)
            reply = pay.remote(*request.arguments)
        except AWAY_ERRORS:
            self._repeats.append(request)
            raise
        self._pending[reply], self._requests[reply] = order, request

    def _delete_a_guest(self, ingredient: str) -> None:
        """Create a key, and delete it while another account publishes a message for it."""
        group = GROUPS[0] if ingredient == "deleted_tasks" else self._rng.choice(GROUPS)
        key, began = f"{group}.{ingredient}.{self._name}.{next(self._numbers)}", time.monotonic()
        zray.get(self._directory[key].move_in.remote(ingredient))
        self._directory[self._rng.choice(PAYEES)].announce.remote(key)
        self._directory.actor(group).delete(key)
        if time.monotonic() < began + GHOST_S:  # A later call of its own may be in flight.
            self._log("deleted", key)
            zray.get(self._directory[key].view.remote())  # A read must not create the key.

    def _collect(self, number: int, timeout_s: float | None) -> None:
        if not self._pending:
            return
        ready, _ = zray.wait([*self._pending], num_returns=number, timeout=timeout_s)
        for reply in ready:
            order = self._pending.pop(reply)
            request, read_after = self._requests.pop(reply, None), self._reads.pop(reply, None)
            try:
                value = zray.get(reply)
            except errors.ZrayError as error:
                if request is not None:
                    self._on_failed_request(request, error)
                else:
                    self._log_failure(order, error)
                continue
            if read_after is not None:
                self._log("read", read_after, value)
                continue
            self._log("ack", order.transfer, value)
            if request is not None:
                self._on_answered(request)
            if order.payer in KEYS and self._rng.random() < 0.3:
                read = self._directory[order.payer].view.remote()
                self._pending[read], self._reads[read] = order._replace(interruption=""), value

    def _on_answered(self, request: Request) -> None:
        """Repeat a request once more, as a client does that has lost the reply."""
        if not request.is_answered:
            self._repeats.append(request.repeated()._replace(is_answered=True))

    def _on_failed_request(self, request: Request, error: Exception) -> None:
        order = request.order
        if isinstance(error, errors.DeadlineExceededError):
            self._log("unknown", order.transfer, "retried")
            self._request(request.repeated())
        elif request.is_repeat and "changes up to then stand" in str(error):
            self._log("cut short", order.transfer)
            self._on_answered(request)
        else:
            self._log_failure(order, error)
            self._repeats.append(request.repeated())

    def _log_failure(self, order: Order, error: Exception) -> None:
        is_outage = isinstance(error, ACTOR_ERRORS + NODE_ERRORS) and not isinstance(
            error, errors.TaskError | errors.ReplayError
        )
        if is_outage and order.payer in DOOMED and "zray.kill()" in str(error):
            self._log("undone", order.transfer)
        elif is_outage or isinstance(error, _ERRORS.get(order.interruption, ())):
            self._log("unknown", order.transfer, type(error).__name__)
        else:
            self._log("error", order, f"{type(error).__name__}: {error}")


if __name__ == "__main__":
    faulthandler.register(signal.SIGUSR1)
    teller = Teller(sys.argv[1], sys.argv[2], float(sys.argv[3]), sys.argv[4:])
    threading.Thread(target=teller.read_commands, daemon=True).start()
    teller.run()
