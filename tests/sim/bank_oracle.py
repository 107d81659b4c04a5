"""Checks the statements of the simulated bank against the orders and their outcomes.

An order has two halves: its entries on the account that the teller has called, and the opposite
entries on the target. Money is conserved if each order has both halves or neither. The only
exception is a call that zray has undone after it had waited for its second half.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from tests.sim.bank_accounts import PARTS, Entry
from zray import errors

AWAITING = (
    *("pay", "charge", "charge_twice", "gamble", "overlap"),
    *("drain", "drain_twice", "waver", "split", "exchange", "waver_in_frame"),
)
"""The methods that wait for their target."""
_CREDITING = ("book", "book_together", "drain", "drain_twice")
"""The methods whose own half is a credit."""
_IN_PARTS = ("withdraw", "drain", "drain_twice", "split")
_ERRORS = {
    "cancel": errors.TaskCancelledError,
    "deadline": errors.DeadlineExceededError,
    "kill": errors.ActorDiedError,
}


class Order(NamedTuple):
    """A call that a teller makes."""

    name: str
    method: str
    source: Any
    target: Any
    """None for a deposit or a withdrawal."""
    amount: int
    seconds: float | None
    """The method's own delay, if it takes one."""
    interruption: str = ""
    """How the teller interrupts the call: "cancel", "deadline", "kill" or "client_retries"."""
    interrupt_after_s: float = 0.0


Outcome = list[tuple[int, Entry]] | Exception | None
"""The entries of a reply with their positions, an error, or None if the teller died first."""


class Oracle:
    """The orders of one run. A method raises AssertionError if the history is illegal.

    Args:
        may_forget: whether the deduplication table is so small that any repeat may fail.
    """

    def __init__(self, *, may_forget: bool) -> None:
        self.fees = {0}
        self.may_forget = may_forget
        self._orders: dict[str, Order] = {}
        self._outcomes: dict[str, Outcome] = {}

    def add_orders(self, orders: Iterable[Order]) -> None:
        self._orders |= {order.name: order for order in orders}

    def add_outcomes(self, outcomes: dict[str, Outcome]) -> None:
        for name, outcome in outcomes.items():
            order = self._orders[name]
            if isinstance(outcome, Exception):
                assert self._may_fail(order, outcome), f"{order} has failed with {outcome!r}"
            # A task that runs again may get this error for a call that has taken effect.
            is_forgotten = self.may_forget and isinstance(outcome, errors.CallRecoveryError)
            self._outcomes[name] = None if is_forgotten and name.startswith("task") else outcome

    def _may_fail(self, order: Order, error: Exception) -> bool:
        if isinstance(error, errors.CallRecoveryError):
            return (
                order.method in ("waver", "waver_in_frame", "split", "withdraw") or self.may_forget
            )
        return isinstance(error, _ERRORS.get(order.interruption, ()))

    def audit(self, statements: dict[Any, list[Entry]]) -> list[str]:
        """Assert that no entry is wrong. Return the halves that are missing, or still in flight."""
        self._check_replies(statements)
        booked = defaultdict[str, list[tuple[Any, int]]](list)
        for key, entries in statements.items():
            balance = 0
            for entry in entries:
                balance += entry.amount
                assert entry.balance == balance, f"{key!r} has the wrong balance in {entry}"
                assert entry.operation in self._orders, f"no teller has ordered {entry} on {key!r}"
                booked[entry.operation].append((key, entry.amount))
        found = (self._check_order(order, booked[name]) for name, order in self._orders.items())
        return [*filter(None, found)]

    def _check_replies(self, statements: dict[Any, list[Entry]]) -> None:
        last_positions: dict[tuple[str, Any], int] = {}
        for name, order in self._orders.items():
            outcome, source = self._outcomes.get(name), order.source
            if not isinstance(outcome, list):
                continue
            assert len(outcome) == _parts_of(order), f"{order} has the reply {outcome}"
            for position, entry in outcome:
                found = statements[source][position : position + 1]
                assert found == [entry], f"{source!r} replied {entry} at {position}, not {found}"
                assert entry.operation == name, f"{name} got the reply of {entry.operation}"
                if order.interruption == "client_retries":
                    continue
                teller = name.partition(".")[0], source
                assert position > last_positions.get(teller, -1), f"{name} has overtaken a call"
                last_positions[teller] = position

    def _check_order(self, order: Order, booked: list[tuple[Any, int]]) -> str:
        outcome, sign = self._outcomes.get(order.name), 1 if order.method in _CREDITING else -1
        own = sorted(sign * n for key, n in booked if key == order.source and sign * n > 0)
        other = sorted(-sign * n for key, n in booked if key == order.target and sign * n < 0)
        story = f"{order} has the outcome {outcome!r} and the entries {booked}"
        assert len(own) + len(other) == len(booked), f"an entry is on a wrong account: {story}"
        assert max(len(own), len(other)) <= _parts_of(order), f"booked twice: {story}"
        is_undone = isinstance(outcome, errors.ActorDiedError | errors.CallRecoveryError)
        assert not (is_undone and own), f"an undone call has kept its state: {story}"
        if not own and self._may_stand_alone(order, outcome):
            return ""
        assert not (is_undone and other), f"an undone call has sent a one-way call: {story}"
        if own and order.method not in ("gamble", "waver", "exchange"):
            assert own[0] - order.amount in self._fees_of(order), f"wrong amount: {story}"
        if order.target is None or own == other:
            return ""
        assert not (own and Counter(other) - Counter(own)), f"the halves differ: {story}"
        return story

    def _may_stand_alone(self, order: Order, outcome: Outcome) -> bool:
        """Return whether zray may have undone a call after it had waited for its target."""
        if outcome is None:
            is_undone = order.interruption == "kill" or self._may_fail(order, _RECOVERY_ERROR)
        else:
            is_undone = isinstance(outcome, errors.ActorDiedError | errors.CallRecoveryError)
        return is_undone and order.method in AWAITING

    def _fees_of(self, order: Order) -> Collection[int]:
        return self.fees if order.method.startswith("charge") else (0,)


def check_quotes(notes: Iterable[Any]) -> None:
    """Assert that each order has one step id of its own, and asks no more once it has an answer."""
    ids, used = dict[str, str](), set[str]()
    for _quote, operation, step_id in (each for each in notes if each[0] == "quote"):
        if step_id == "used":
            used.add(operation)
        else:
            assert operation not in used, f"the finished step of {operation} has run again"
            assert ids.setdefault(operation, step_id) == step_id, f"{operation} has two step ids"
    assert len({*ids.values()}) == len(ids), f"orders share a step id: {ids}"


_RECOVERY_ERROR = errors.CallRecoveryError("")


def _parts_of(order: Order) -> int:
    return PARTS if order.method in _IN_PARTS else 1
