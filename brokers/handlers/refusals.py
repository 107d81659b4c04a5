"""Fails whatever a process waits for after the node has refused one of its messages."""

from typing import TYPE_CHECKING

from zray.errors import RemoteProtocolError
from zray.protocol import messages
from zray.protocol.codec import Message, name_of
from zray.protocol.end_reasons import CRASHED
from zray.protocol.refusals import AddRefHead, CreateActorHead, SubmitHead, head_of

from ..actor_manager.death_notices import death_row
from ..actor_manager.manager import Death
from ..processes.outcomes import error_outcome

if TYPE_CHECKING:
    from ..node import Node
    from ..processes.registry import Process


def answer(
    node: Node, process: Process, kind: type[Message] | None, header: bytes, error: Exception
) -> None:
    """Send the error to the request, the tasks or the actor of a refused message."""
    if kind is None:
        return
    text = f"the node has refused {name_of(kind)}: {error}"
    add_ref = head_of(header, AddRefHead) if kind is messages.AddRef else None
    if issubclass(kind, messages.Request) or (add_ref is not None and add_ref.certain):
        node.sender.reply(process, None, error)
    elif kind is messages.Submit and (submit := head_of(header, SubmitHead)):
        result = error_outcome(RemoteProtocolError(text, peer=process.process_id.hex()))
        for batch in submit.batches:
            items = [*range(batch.low, batch.high)]
            node.sender.send(process.process_id, messages.TaskFailed(batch.first, items, result))
    elif kind is messages.CreateActor and (creation := head_of(header, CreateActorHead)):
        if creation.options.get("name") is not None:  # Only then is it a request.
            node.sender.reply(process, None, error)
        else:
            row = death_row(creation.actor, Death(text, "", "", 0, crashed=False, reason=CRASHED))
            node.sender.send(process.process_id, messages.ActorState([row]))
