"""A cancel that overtakes its task: the lifeline is read at once, the mailbox perhaps not.

What    INTERRUPT before RUN at a worker whose main thread is busy for long.
Never   runs a task.
"""

from __future__ import annotations

from collections import OrderedDict
from types import SimpleNamespace
from typing import Any

import msgpack

from tests.actors.fakes import CALLER, ME, NODE
from zray.actors.work_queue import WorkQueue
from zray.actors.worker_loop import WorkerLoop

SPEC = [b"function", "f", {}, 1, 3, None, 0]


def busy_host(told: list[tuple[int, int]]) -> Any:
    """Return a Host without processes or sockets, whose main thread runs something else."""
    host: Any = WorkerLoop.__new__(WorkerLoop)
    host.queue, host.classes = WorkQueue(), {}
    host._early_cancels, host._expected_tasks = OrderedDict(), []
    host.interrupts = SimpleNamespace(running=None, request=lambda _client, _number: None)
    host.actors = SimpleNamespace(cancel=lambda *_what: None)
    host.tasks = SimpleNamespace(cancel_waiting=lambda work, item: told.append((work.first, item)))
    host.runtime = SimpleNamespace(
        node=NODE,
        process=ME,
        read_pending=lambda: True,
        transport=SimpleNamespace(knows=lambda _peer: True, arrived=[None]),
    )
    host.runtime.connection = host.runtime.sender = host.runtime.receiver = host.runtime
    return host


def test_a_task_that_comes_after_its_cancel_is_answered_at_once() -> None:
    """Its caller waited until the task that runs here had ended."""
    told: list[tuple[int, int]] = []
    host = busy_host(told)
    host._on_interrupt(CALLER, 100, 2, False)
    assert host._expected_tasks, (
        "the background thread reads the mailbox until the main thread does"
    )
    fields = [CALLER, 0, SPEC, 100, 5, 1, 4, 0, [], []]
    host._on_run(NODE, fields, [msgpack.packb([b"arguments"] * 5)])
    assert told == [(100, 2)]
    (work,) = host.queue.items
    assert work.cancelled == {2}
    assert not host._early_cancels
