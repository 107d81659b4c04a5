"""Tests the in-memory placement group table of a standalone node."""

from typing import Any

from zray.brokers.placement_groups.store import LocalStore
from zray.brokers.placement_groups.transactions import TABLE


def test_a_transaction_applies_if_its_comparisons_hold_and_reports_every_change() -> None:
    told: list[Any] = []
    answers: list[Any] = []
    store = LocalStore(lambda is_whole, changes: told.append((is_whole, changes)))
    missing = [[TABLE, b"name", "missing", None]]
    put = [["put", TABLE, b"group", b"1"], ["put", TABLE, b"name", b"group"]]
    for _ in range(2):
        store.transact((missing, put), lambda *answer: answers.append(answer))
    assert answers == [(True, None), (False, None)]
    assert told == [(True, []), (False, [(b"group", b"1"), (b"name", b"group")])]
    delete = [["delete", TABLE, b"name"], ["delete", TABLE, b"no such"]]
    store.transact(([[TABLE, b"name", "value", b"group"]], delete), lambda *_answer: None)
    assert told[2:] == [(False, [(b"name", None)])]
    answers.clear()
    for key in (b"group", b"name"):
        store.get(key, lambda *answer: answers.append(answer))
    assert answers == [(b"1", None), (None, None)]
