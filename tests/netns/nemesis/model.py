"""Checks the clients' histories. An operation without a result may or may not have happened.

- The key-value operations are linearizable.
- The actors that have held a name never ran at the same time.
- An actor runs each call at most once, and one caller's calls in order and without a gap.
- The durable ledger keeps every acknowledged entry at its position, and no entry twice.
"""

import json
from collections import Counter, defaultdict
from dataclasses import dataclass
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import Any

from tests.history import EFFECTS, Operation, find_violation


@dataclass
class Event:
    """One operation of a client. ``end`` is infinite unless it has a result."""

    token: str
    kind: str
    subject: str
    begin: float
    end: float = inf
    result: Any = None
    error: str = ""


def read_history(path: Path) -> list[Event]:
    """Read the log of a client, which may have been killed at any time."""
    rows: dict[str, dict[str, Any]] = defaultdict(dict)
    for row in map(json.loads, path.read_text().split("\n")[:-1] if path.exists() else ()):
        rows[row["token"]].update(row)
    return [Event(**row) for row in rows.values()]


class Model:
    """What a run has observed so far."""

    def __init__(self) -> None:
        self.outcomes = Counter[str]()
        self.lives: dict[str, dict[str, tuple[float, float]]] = defaultdict(dict)
        """By name and instance: the first and the last time at which the actor ran."""
        self._kv: dict[str, list[Operation]] = defaultdict(list)
        self._counts: dict[str, int] = {}
        self._ledger: dict[int, str] = {}
        self._ledger_len = 0

    def check(self, events: list[Event]) -> None:
        """Add events that follow all earlier ones. Raise AssertionError if they are illegal."""
        answered = sorted((each for each in events if each.end < inf), key=lambda each: each.end)
        self.outcomes.update(each.kind for each in answered)
        self.outcomes.update(each.error.partition(":")[0] for each in events if each.error)
        self._check_kv([each for each in events if each.kind in EFFECTS])
        self._check_calls([each for each in answered if each.kind in ("named", "batch")])
        self._check_names([each for each in answered if each.kind == "named"])
        self._check_ledger([each for each in answered if each.subject == "ledger"])

    def _check_kv(self, events: list[Event]) -> None:
        for each in events:
            value = (each.token,) if each.kind in ("put", "add") else ()
            outcome = (each.begin, each.end, each.result)
            operation = Operation(each.token, each.kind, each.subject, value, *outcome)
            self._kv[each.subject].append(operation)
        for key in {each.subject for each in events}:
            violation = find_violation(self._kv[key])
            assert not violation, violation

    def _check_calls(self, events: list[Event]) -> None:
        for event in sorted(events, key=lambda each: each.result[0]["ran_at"]):
            for number, reply in enumerate(event.result):
                assert reply["token"] == f"{event.token}/{number}", f"a wrong reply: {event}"
                step = reply["count"] - self._counts.get(reply["instance"], 0)
                # A named actor also counts the calls of other clients whose replies were lost.
                assert step == 1 or (step > 1 and event.kind == "named"), f"out of order: {event}"
                self._counts[reply["instance"]] = reply["count"]

    def _check_names(self, events: list[Event]) -> None:
        for event in events:
            (reply,), lives = event.result, self.lives[event.subject]
            life = (reply["born_at"], reply["ran_at"])
            lives[reply["instance"]] = max(life, lives.get(reply["instance"], life))
        for name, lives in self.lives.items():
            for old, new in pairwise(sorted(lives, key=lives.__getitem__)):
                (_, ran_at), (born_at, _) = lives[old], lives[new]
                assert ran_at < born_at, f"two actors had the name {name!r}: {old} and {new}"

    def _check_ledger(self, events: list[Event]) -> None:
        lengths = [(-inf, self._ledger_len)]
        for event in events:
            is_read = event.kind == "read"
            found = len(event.result) if is_read else event.result
            acknowledged = next(length for at, length in reversed(lengths) if at < event.begin)
            assert found >= acknowledged, f"lost entries: {event.token} saw {found}/{acknowledged}"
            for position, token in enumerate(event.result) if is_read else [(found, event.token)]:
                first = self._ledger.setdefault(position, token)
                assert first == token, f"entry {position} was {first}, and is now {token}"
            self._ledger_len = max(self._ledger_len, found + (not is_read))
            lengths.append((event.end, self._ledger_len))
        repeated = [token for token, times in Counter(self._ledger.values()).items() if times > 1]
        assert not repeated, f"appended twice: {repeated}"
