"""The node's handlers for the messages that its processes send to its inbox.

Each handler takes the node, the sending process, the payloads, and the fields of its message.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zray.errors import RemoteProtocolError
from zray.protocol import messages
from zray.protocol.task_validators import BATCH_INPUTS

from ..objects.locality import inputs_at
from ..processes.registry import Process

if TYPE_CHECKING:
    from ..interfaces import NodeParts

Rule = Callable[..., None]


def _submit(node: NodeParts, process: Process, payloads: list[bytes], batches: list[Any]) -> None:
    if len(batches) != len(payloads):
        raise RemoteProtocolError("SUBMIT needs one payload for each batch")
    job = node.job_of(process)
    record = node.catalog.tasks_submitted(
        job, process.identity, batches, payloads, is_alone=not node.objects.home
    )
    node.scheduler.books.now = node.loop.now
    inputs = {
        at: inputs_at(node.objects, batch[BATCH_INPUTS], node.process)
        for at, batch in enumerate(batches)
        if len(batch) > BATCH_INPUTS
    }
    node.scheduler.submit(process.identity, batches, payloads, inputs, record=record)


def _finished(node: NodeParts, process: Process, _: list[bytes], reports: list[Any]) -> None:
    names = node.scheduler.books.function_names(process.identity, reports)
    functions = [name for name in names if name is not None]
    if functions:
        recorded = [each for each, name in zip(reports, names, strict=True) if name is not None]
        node.catalog.tasks_finished(process.identity, process.pid, recorded, functions)
    node.scheduler.finished(process.identity, reports, node.loop.now)


def _made_again(node: NodeParts, _process: Process, _: list[bytes], *fields: Any) -> None:
    node.objects.reconstruction.ran(*fields)


def _actor_started(node: NodeParts, process: Process, _: list[bytes], started: list[Any]) -> None:
    for actor_id, incarnation, error in started:
        node.dispatcher.started(process.identity, actor_id, incarnation, error)


def _reconcile(node: NodeParts, process: Process, _: list[bytes], tasks: list[Any]) -> None:
    def answer() -> None:
        node.scheduler.reconcile(process.identity, tasks)

    if node.cluster is None:
        answer()
    else:  # Relayed results of these tasks may still be queued here, from a worker that is gone.
        node.cluster.relays.call_behind(process.identity, answer)


MAIL_RULES: dict[int, Rule] = {
    messages.SUBMIT: _submit,
    messages.FINISHED: _finished,
    messages.MADE_AGAIN: _made_again,
    messages.ACTOR_STARTED: _actor_started,
    messages.RECONCILE: _reconcile,
    messages.PING: lambda *_: None,
}
