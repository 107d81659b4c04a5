"""What callers of an actor are told of its end, or of the end of one of its lives.

What    Names the actor, says why, and what to do: ActorDiedError where it is dead for good,
        ActorUnavailableError where it lives again soon. tell_states() sends the news, so that they
        are read in time.
Never   decides whether an actor lives on (brokers/actor_manager/manager.py).
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from zray import errors
from zray.protocol import messages
from zray.protocol.ids import ActorId, NodeId, ProcessId

from ..processes.outcomes import error_outcome
from ..processes.sender import Post
from .manager import RESTARTING, STARTING, Actor, Death

_NEXT = (RESTARTING, STARTING)
"""States of an actor whose life before, if it had one, has just ended."""
_ANEW = "make a new one"
_TOLD_LATELY = 256
"""Ends of which many callers hear."""


def tell_states(post: Post, process: ProcessId, rows: list[list[Any]]) -> None:
    """Send ACTOR_STATE, also to a process that does not read its mailbox because it is idle.

    Where nobody knows what had begun in a life that is over, a call that is sent to it later would
    be lost with the others. So the thread that reads the lifeline hears of its end at once.
    """
    over = [
        [actor, incarnation - 1]
        for actor, state, _process, _endpoint, incarnation, _cause, begun in rows
        if incarnation and state in _NEXT and begun is None
    ]
    if over:
        post.tell(process, messages.LIVES_OVER, over)
    post.send(process, messages.ACTOR_STATE, rows)


def of_death(actor: ActorId, death: Death | None) -> bytes:
    """Return what calls of a dead actor end with; None: this node does not remember it."""
    if death is None:
        return _died(
            actor, described("", ""), "its node does not know it, or has forgotten it", _ANEW
        )
    if isinstance(death.cause, bytes) and death.cause:
        return death.cause
    who = described(death.class_name, death.name)
    advice = _ANEW
    if death.is_served:
        advice = "zray.get_actor() finds it when a program serves it again"
    elif death.crashed:
        used_up = f"its max_restarts={death.restarts} are used up"
        more = used_up if death.restarts else "with max_restarts it would come back by itself"
        advice = f"{_ANEW} ({more})"
    return _died(actor, who, str(death.cause or "it has ended"), advice)


def of_lost_life(actor: Actor) -> bytes:
    """Return what calls end with that had begun in the life before this one; b"": there is none."""
    if not actor.cause or isinstance(actor.cause, bytes):
        return actor.cause or b""
    details = actor.details
    who = described(details["class"], details["name"] or "")
    return _unavailable(actor.actor, who, actor.cause, is_sure=actor.begun is not None)


def journal_lost(actor: Actor, left_at: NodeId) -> errors.ReplayError:
    """Return why an actor does not come back whose journal is out of reach, at the node named."""
    who = described(actor.details["class"], actor.details["name"] or "")
    reason = f"its journal was lost with node {left_at.hex()}"
    text = (
        f"{who} ({actor.actor.hex()}) can't come back as it was: {reason};"
        ' survives="node" keeps a copy elsewhere'
    )
    return errors.ReplayError(text, actor_id=actor.actor.hex(), reason=reason)


def described(class_name: str, name: str) -> str:
    """Name an actor for people."""
    if not class_name:
        return "the actor"
    return f"actor {name!r} of class {class_name}" if name else f"actor {class_name}"


@lru_cache(_TOLD_LATELY)
def _died(actor: ActorId, who: str, reason: str, advice: str) -> bytes:
    text = f"{who} ({actor.hex()}) is dead: {reason}; {advice}"
    return error_outcome(errors.ActorDiedError(text, actor_id=actor.hex(), reason=reason))


@lru_cache(_TOLD_LATELY)
def _unavailable(actor: ActorId, who: str, reason: str, *, is_sure: bool) -> bytes:
    begun = "which had begun" if is_sure else "which may have begun"
    text = (
        f"{who} ({actor.hex()}) lost this call, {begun}: {reason}. The actor restarts: call it"
        " again if running twice does no harm, or set max_task_retries so that zray does so"
    )
    return error_outcome(errors.ActorUnavailableError(text, actor_id=actor.hex(), reason=reason))
