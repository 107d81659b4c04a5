"""Tests that a process's debug state is bounded in size and never crashes its thread."""

import sys
import threading
from collections import namedtuple
from types import SimpleNamespace

import pytest
from msgspec.structs import astuple

from tests.argument_records import record
from tests.zray.session.test_session import Client
from zray.client.debug_state import _timers_of, fit_to_message, install, is_user_code, stack_of
from zray.protocol import messages
from zray.protocol.codec import encode
from zray.protocol.limits import PROCESS_STATE_BYTES_MAX


def asked(session, about=None):
    said = []
    runtime = SimpleNamespace(
        connection=SimpleNamespace(control_handlers={}),
        lock=threading.RLock(),
        session=session,
        sender=SimpleNamespace(notify=lambda rpc: said.append((type(rpc), *astuple(rpc)))),
        lineage=SimpleNamespace(send=lambda: None),
    )
    install(runtime)
    runtime.connection.control_handlers[messages.StateRequest](messages.StateRequest(7, about))
    ((kind, question, state),) = said
    assert (kind, question) == (messages.State, 7)
    return state


def test_a_failure_is_reported_in_the_state_and_not_raised():
    state = asked(session=None)
    assert "AttributeError" in state["error"]


@pytest.mark.reaches("PROCESS_STATE_BYTES_MAX")
def test_stacks_are_dropped_first_to_fit_one_message():
    line = "x" * 1000
    threads = [{"name": "t", "stack": [line] * 30, "waits_for": []}] * 50
    held = [{"task": bytes(16), "name": "f", "actor": b"", "waits_for": []}] * 10
    state = fit_to_message({"pid": 1, "threads": threads, "held": held})
    assert len(encode(messages.State(0, state))) <= PROCESS_STATE_BYTES_MAX
    assert [each["stack"] for each in state["threads"]] == [
        ["… the stacks of 50 threads are too large to report"]
    ]
    assert state["held"] == held
    small = {"pid": 1, "threads": threads[:1], "held": held}
    assert fit_to_message(small) == small


@pytest.mark.parametrize("column", ["task", "actor", "name"])
def test_rows_that_do_not_fit_into_one_message_are_merged_and_stay_counted(column):
    def row(index):
        other = f"f{index}" if column == "name" else index.to_bytes(16)
        return {"task": bytes(16), "name": "f", "actor": bytes(16), "count": 2, column: other}

    state = fit_to_message({"pid": 1, "queued": [row(index) for index in range(10_000)]})
    assert len(encode(messages.State(0, state))) <= PROCESS_STATE_BYTES_MAX
    assert sum(row["count"] for row in state["queued"]) == 20_000
    assert column == "name" or {row["name"] for row in state["queued"]} == {"f"}


def test_a_stack_has_the_lines_of_user_code_innermost_last():
    def inner():
        return sys._getframe()

    frame = inner()
    lines = stack_of(frame)
    assert is_user_code(frame)
    assert "in inner" in lines[-1]
    assert "return sys._getframe()" in lines[-1]
    assert not any("<frozen" in line for line in lines[:1])


@pytest.mark.reaches("client.debug_state._FRAMES_MAX", 2)
def test_a_deep_stack_counts_its_outer_frames():
    def descend(depth):
        return descend(depth - 1) if depth else stack_of(sys._getframe())

    first, *inner = descend(5)
    assert int(descend(9)[0].split()[1]) == int(first.split()[1]) + 4
    assert ["in descend" in line for line in inner] == [True, True]


@pytest.mark.reaches("client.debug_state.ROWS_MAX", 2)
def test_the_waiting_tasks_beyond_the_listed_ones_are_counted():
    client = Client()
    awaited = client.submit()
    for _ in range(5):
        client.session.resolver.submit_task(client.function, record(), {awaited: [0]}, None)
    assert [row["count"] for row in asked(client.session)["held"]] == [1, 1, 3]


@pytest.mark.reaches("client.debug_state._TIMERS_LISTED", 1)
def test_the_timers_beyond_the_listed_ones_are_counted():
    timer = namedtuple("timer", "actor method due_in_s period_s")
    timers = [timer(b"actor", "tick", due_in_s, None) for due_in_s in (3, 1, 2)]
    runtime = SimpleNamespace(call_timers=SimpleNamespace(rows=lambda: timers))
    assert _timers_of(runtime, b"actor") == [["tick", 1, None, 1], ["tick", 2, None, 2]]
