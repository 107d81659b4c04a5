"""The node's handlers for the messages that its processes send to its inbox.

Each handler takes the node, the sending process, the payloads, and its message.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from zray.errors import RemoteProtocolError
from zray.protocol import messages
from zray.protocol.codec import Message

from ..objects.locality import inputs_at
from ..processes.registry import Process

if TYPE_CHECKING:
    from ..node import Node

_LATE_REPORTS_S = 1.0
"""A leased worker's report of a task may arrive after the result has reached the submitter."""


def _submit(node: Node, process: Process, payloads: list[bytes], message: messages.Submit) -> None:
    batches = message.batches
    if len(batches) != len(payloads):
        raise RemoteProtocolError("SUBMIT needs one payload for each batch")
    if any((process.process_id, each.class_no) not in node.scheduler.classes for each in batches):
        raise RemoteProtocolError("its function or options were refused before: see node.log")
    job = node.job_of(process)
    record = node.local_tables.tasks_submitted(
        job, process.process_id, batches, payloads, is_alone=not node.objects.node_id
    )
    node.scheduler.state.now = node.loop.now
    inputs = {
        at: inputs_at(node.objects, batch.inputs, node.node_id)
        for at, batch in enumerate(batches)
        if batch.inputs
    }
    node.scheduler.submit(process.process_id, batches, payloads, inputs, record=record)


def _release_task_specs(
    node: Node, process: Process, _: list[bytes], message: messages.ReleaseTaskSpecs
) -> None:
    node.scheduler.dropped.update((process.process_id, each) for each in message.class_numbers)
    release = partial(node.scheduler.release, process.process_id, message.class_numbers)
    node.loop.call_at(node.loop.now + _LATE_REPORTS_S, release)


def _actor_started(
    node: Node, process: Process, _: list[bytes], message: messages.ActorStarted
) -> None:
    for actor_id, incarnation, error in message.started:
        node.actor_manager.started(process.process_id, actor_id, incarnation, error)


def _submit_barrier(
    node: Node, process: Process, payloads: list[bytes], message: messages.SubmitBarrier
) -> None:
    if len(message.batches) != len(payloads):
        raise RemoteProtocolError("SUBMIT_BARRIER needs one payload for each batch")
    process.shares_without_lineage -= message.shares
    if message.batches and node.cluster is not None:
        job = node.job_of(process)
        node.local_tables.tasks_submitted(job, process.process_id, message.batches, payloads)


def _reconcile(node: Node, process: Process, _: list[bytes], message: messages.Reconcile) -> None:
    def answer() -> None:
        node.scheduler.reconcile(process.process_id, message.tasks)

    if node.cluster is None:
        answer()
    else:  # Relayed results of these tasks may still be queued here, from a worker that is gone.
        node.cluster.relays.when_delivered(process.process_id, answer)


def _received(node: Node, process: Process, _: list[bytes], message: messages.Received) -> None:
    node.scheduler.received(process.process_id, message)


MESSAGE_HANDLERS: dict[type[Message], Callable[[Node, Process, list[bytes], Any], None]] = {
    messages.Submit: _submit,
    messages.SubmitBarrier: _submit_barrier,
    messages.ReleaseTaskSpecs: _release_task_specs,
    messages.ActorStarted: _actor_started,
    messages.Reconcile: _reconcile,
    messages.Received: _received,
    messages.Ping: lambda *_: None,
}
