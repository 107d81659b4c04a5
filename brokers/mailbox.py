"""What this node does at the messages of its processes, which come through its inbox.

What    A table with who obeys each message: a function that gets the process, the message as
        frames.unpack() gives it, and the payloads. To hand fields on one by one, as the rules of
        calls have it, would cost a batch of tasks more than the rule itself.
Never   holds state.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zray.errors import RemoteProtocolError
from zray.protocol import messages

from .objects.locality import inputs_at
from .processes.peers import Process

if TYPE_CHECKING:
    from .parts import NodeParts

Rule = Callable[["NodeParts", Process, list[Any], list[bytes]], None]


def _submit(node: NodeParts, process: Process, message: list[Any], payloads: list[bytes]) -> None:
    batches = message[3]
    if len(batches) != len(payloads):
        raise RemoteProtocolError("SUBMIT needs one payload a batch")
    job = node.job_of(process)
    record = node.catalog.tasks_submitted(
        job, process.identity, batches, payloads, is_alone=not node.objects.home
    )
    node.scheduler.books.now = node.loop.now
    inputs = {
        at: inputs_at(node.objects, batch[7], node.process)
        for at, batch in enumerate(batches)
        if len(batch) > 7
    }
    node.scheduler.submit(process.identity, batches, payloads, inputs, record=record)


def _finished(
    node: NodeParts, process: Process, message: list[Any], _payloads: list[bytes]
) -> None:
    reports = message[3]
    names = node.scheduler.books.function_names(process.identity, reports)
    functions = [name for name in names if name is not None]
    if functions:
        told = [each for each, name in zip(reports, names, strict=True) if name is not None]
        node.catalog.tasks_finished(process.identity, process.pid, told, functions)
    node.scheduler.finished(process.identity, reports, node.loop.now)


def _made_again(
    node: NodeParts, _process: Process, message: list[Any], _payloads: list[bytes]
) -> None:
    node.objects.reconstruction.ran(*message[3:])


def _actor_started(
    node: NodeParts, process: Process, message: list[Any], _payloads: list[bytes]
) -> None:
    for identity, incarnation, error in message[3]:
        node.dispatcher.started(process.identity, identity, incarnation, error)


def _reconcile(
    node: NodeParts, process: Process, message: list[Any], _payloads: list[bytes]
) -> None:
    def answer() -> None:
        node.scheduler.reconcile(process.identity, message[3])

    if node.cluster is None:
        answer()
    else:  # What became of these tasks may lie here, and the worker that ran them be gone.
        node.cluster.relays.call_behind(process.identity, answer)


def _ping(_node: NodeParts, _process: Process, _message: list[Any], _payloads: list[bytes]) -> None:
    return


MAIL_RULES: dict[int, Rule] = {
    messages.SUBMIT: _submit,
    messages.FINISHED: _finished,
    messages.MADE_AGAIN: _made_again,
    messages.ACTOR_STARTED: _actor_started,
    messages.RECONCILE: _reconcile,
    messages.PING: _ping,
}
