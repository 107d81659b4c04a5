"""Tests the order, time budget and error handling of the callbacks that process() runs."""

import logging
import math
from contextvars import ContextVar

import pytest

from zray.embedding.callbacks import Callbacks

OVER = -math.inf
"""A deadline that has passed, so only one callback runs."""


@pytest.fixture
def woken() -> list[None]:
    return []


@pytest.fixture
def callbacks(woken: list[None]) -> Callbacks:
    return Callbacks(lambda: woken.append(None))


def test_callbacks_run_in_order_and_the_deadline_defers_the_rest(callbacks, woken):
    called: list[int] = []
    for n in range(3):
        callbacks.call_soon(called.append, n)
    assert len(woken) == 3
    callbacks.run_until(OVER)
    assert (called, len(callbacks)) == ([0], 2)
    callbacks.run_until(math.inf)
    assert (called, len(callbacks)) == ([0, 1, 2], 0)


def test_an_exception_is_logged_and_system_exit_propagates(callbacks, caplog):
    called: list[int] = []
    callbacks.call_soon([].pop)
    callbacks.call_soon(called.append, 1)
    callbacks.call_soon(exit)
    callbacks.call_soon(called.append, 2)
    with pytest.raises(SystemExit):
        callbacks.run_until(math.inf)
    assert called == [1]
    assert [record.levelno for record in caplog.records] == [logging.ERROR]
    callbacks.run_until(math.inf)
    assert called == [1, 2]


def test_a_callback_has_the_context_of_its_submitter_and_a_name(callbacks):
    name: ContextVar[str] = ContextVar("name", default="none")
    seen: list[tuple[str, str | None]] = []

    def look() -> None:
        seen.append((name.get(), callbacks.running))

    token = name.set("asker")
    callbacks.call_soon(look)
    name.reset(token)
    callbacks.run_until(math.inf)
    assert seen[0][0] == "asker"
    assert seen[0][1] is not None
    assert seen[0][1].endswith("look")
    assert callbacks.running is None


def test_a_watcher_is_called_once_when_its_condition_holds_or_on_close(callbacks):
    here: list[int] = []
    told: list[str] = []
    callbacks.call_when(lambda: bool(here), lambda: told.append("it is here"))
    callbacks.call_when(lambda: False, lambda: told.append("the end"))
    callbacks.run_until(math.inf)
    assert told == []
    here.append(1)
    callbacks.run_until(math.inf)
    callbacks.run_until(math.inf)
    assert told == ["it is here"]
    callbacks.close()
    assert told == ["it is here", "the end"]


def test_the_first_hook_runs_first_in_each_iteration(callbacks):
    called: list[str] = []
    callbacks.after_read = lambda: called.append("first")
    callbacks.call_soon(called.append, "soon")
    callbacks.run_until(math.inf)
    callbacks.run_until(math.inf)
    assert called == ["first", "soon", "first"]
