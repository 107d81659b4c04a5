"""Tests that the fast path for consecutive calls of one caller keeps per-call guarantees."""

from __future__ import annotations

import pickle
from typing import Any

import pytest

from tests.actors.fakes import CALLER, NODE, FakeRuntime, workplace_of
from zray.actors.methods import actor_executor
from zray.actors.methods.actor_executor import ActorExecutor
from zray.actors.methods.instance import Instance
from zray.actors.work_queue import ActorCall, ActorStart

ACTOR, NEAR = b"a" * 16, NODE[:4] + b"near"
DETAILS = {
    **{"class": "Log", "name": None, "isolation": "process", "concurrency": 1, "groups": {}},
    **{"resources": {}, "gpus": [], "methods": {}, "pending": -1},
}


class Log:
    """An actor that records its calls, together with its worker."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        runtime: Any = FakeRuntime()
        runtime.transport.knows, runtime.node = lambda _peer: True, NODE[:4] + bytes(4)
        self.workplace = workplace_of(runtime)
        self.runner = ActorExecutor(self.workplace)
        self.instance = Instance(ActorStart([ACTOR, 0, b"class", DETAILS, b"", (CALLER, "")]))
        self.instance.value = self
        self.runner.incarnations.register(self.instance)
        self.ran: list[int] = []
        self.begun: list[int] = []
        self.now = 0.0
        monkeypatch.setattr(actor_executor, "_now", lambda: self.now)

    def note(self, number: int) -> None:
        self.ran.append(number)
        self.begun.append(
            max(self.workplace.started_calls.numbers[at] for at in self.instance.slots.values())
        )

    def take_long(self, number: int) -> None:
        self.note(number)
        self.now = float("inf")

    def leave(self, number: int) -> None:
        self.note(number)
        self.workplace.exiting = "it was told to"

    def run(self, first: ActorCall, *others: Any) -> list[Any]:
        """Run a call and those that follow on the fast path; return the remaining calls."""
        items = self.workplace.queue.items
        items.extend(others)
        self.runner.call(first)
        self.runner.run_following(first, self.workplace.events.span)
        return list(items)


def call(number: int, method: str = "note", *, client: bytes = NEAR, **others: Any) -> ActorCall:
    made = ActorCall(client, [ACTOR, number, method, 1, pickle.dumps((number,), 5)], 0)
    for name, value in others.items():
        setattr(made, name, value)
    return made


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> Log:
    return Log(monkeypatch)


def test_each_call_is_recorded_as_started_before_it_runs_and_is_answered(log: Log) -> None:
    assert log.run(call(1), call(2), call(5)) == []
    assert log.ran == log.begun == [1, 2, 5]
    assert [row[1] for row in log.workplace.outbound.unsent] == [1, 2, 5]


@pytest.mark.parametrize(
    "other",
    [
        call(2),
        call(3, client=CALLER),
        call(3, incarnation=1),
        call(3, actor=b"b" * 16),
        call(3, oldest=1),
        None,
    ],
    ids=["duplicate", "caller", "incarnation", "actor", "late", "no call"],
)
def test_a_call_that_differs_leaves_the_fast_path(log: Log, other: Any) -> None:
    last = call(4)
    assert log.run(call(1), call(2), other, last) == [other, last]
    assert log.ran == [1, 2]


def test_a_cancelled_call_does_not_run(log: Log) -> None:
    log.runner.calls.cancelled[NEAR, 2] = True
    assert log.run(call(1), call(2), call(3)) == []
    assert log.ran == [1, 3]


@pytest.mark.parametrize("method", ["take_long", "leave"])
def test_the_fast_path_stops_when_results_are_due_or_the_worker_exits(
    log: Log, method: str
) -> None:
    last = call(3)
    assert log.run(call(1), call(2, method), last) == [last]


def test_remote_calls_are_recorded_as_running_for_deduplication(log: Log) -> None:
    log.run(*(call(number, client=CALLER) for number in (1, 2, 3)))
    assert list(log.workplace.outbound.reply_cache.running[CALLER]) == [1, 2, 3]
