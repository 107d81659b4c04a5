"""Tests a cancel that overtakes its task because the control channel is read first."""

from types import SimpleNamespace
from typing import Any

import msgpack

from tests.actors.fakes import CALLER, ME, NODE
from zray.actors.methods.mailbox import Callers
from zray.actors.work_queue import WorkQueue
from zray.actors.worker_loop import WorkerLoop
from zray.protocol import messages
from zray.protocol.specs import TaskSpec

SPEC = [b"function", "f", {}, 1, 3, None, 0]


def busy_host(told: list[tuple[int, int]]) -> Any:
    """Return a worker without processes or sockets, whose main thread is busy."""
    host: Any = WorkerLoop.__new__(WorkerLoop)
    host.queue, host.classes = WorkQueue(), {}
    host.actors = SimpleNamespace(instances={})
    callers = Callers(NODE, {})
    host._early_cancels, host._expected_tasks = callers.early_cancels, []
    host.interrupts = SimpleNamespace(running=None, request=lambda _client, _number: None)
    host.dispatcher = SimpleNamespace(
        cancel=lambda client, number, *_options: callers.cancel_early(client, number, 0.0)
    )
    host.tasks = SimpleNamespace(cancel_waiting=lambda work, item: told.append((work.first, item)))
    host.runtime = SimpleNamespace(
        node=NODE,
        process=ME,
        read_in_background=lambda: True,
        transport=SimpleNamespace(knows=lambda _peer: True, arrived=[None]),
    )
    host.runtime.connection = host.runtime.sender = host.runtime.receiver = host.runtime
    return host


def test_a_task_that_arrives_after_its_cancel_is_answered_immediately() -> None:
    """Regression: its caller waited until the running task had finished."""
    told: list[tuple[int, int]] = []
    host = busy_host(told)
    host._on_interrupt(messages.Interrupt(CALLER, 100, 2, False))
    assert host._expected_tasks, "the I/O thread receives messages until the main thread takes over"
    run = messages.Run(CALLER, 0, TaskSpec(*SPEC), 100, 5, 1, 4, 0, [], [])
    host._on_run(NODE, run, [msgpack.packb([b"arguments"] * 5)])
    assert told == [(100, 2)]
    (work,) = host.queue.items
    assert work.cancelled == {2}
    assert not host._early_cancels
