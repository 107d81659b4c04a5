"""The errors and notifications that callers get when an actor dies or restarts.

Each error names the actor, gives the cause and says what to do. It is an ActorDiedError if the
actor is permanently dead, and an ActorUnavailableError if the actor is restarting.
"""

from functools import lru_cache

from zray import errors
from zray.journal.journal import LOST_STATE_ADVICE
from zray.protocol import knobs, messages
from zray.protocol.end_reasons import NODE_LOST
from zray.protocol.ids import ActorId, NodeId, ProcessId
from zray.protocol.rows import ActorStatus, CrashedCalls

from ..processes.outcomes import error_outcome
from ..processes.sender import ProcessSender
from .manager import DEAD, RESTARTING, STARTING, Actor, Death

_RESTART_STATES = (RESTARTING, STARTING)
"""The states in which an actor's previous incarnation, if there was one, has just ended."""
_AFTER_ALL = 1 << 30
_AFTER_SERVED = _AFTER_ALL + 1
"""The incarnation numbers of a dead actor. The second marks a served object, whose callers must
stop sending at once, because their later calls go to the next holder of its name."""
_RECREATE_ADVICE = "make a new one"
_CACHE_SIZE = knobs.memoized(256)
"""The number of serialized errors to cache, because many callers may get the same one."""


def send_states(sender: ProcessSender, process: ProcessId, rows: list[ActorStatus]) -> None:
    """Send ACTOR_STATE to a process, and alert it even if it is idle and does not read its
    transport.

    If it is unknown which calls had started in a dead incarnation, a call that is sent to it later
    would fail with the others. So the death is also announced on the control channel, which a
    background thread reads at once.
    """
    ended = [
        (row.actor, row.incarnation - 1)
        for row in rows
        if (row.incarnation and row.state in _RESTART_STATES and row.started is None)
        or row.incarnation == _AFTER_SERVED
        or (row.reason == NODE_LOST or row.may_return)  # A later call may be for its revival.
    ]
    if ended:
        sender.notify(process, messages.IncarnationsEnded(ended))
    sender.send(process, messages.ActorState(rows))


def death_row(actor: ActorId, death: Death | None) -> ActorStatus:
    """Return the row of ACTOR_STATE for a dead actor. `death` is None if it is unknown here."""
    reason = NODE_LOST if death is None else death.reason
    incarnation = _AFTER_SERVED if death is not None and death.is_served else _AFTER_ALL
    cause = death_outcome(actor, death)
    crash = None if death is None else crashed_calls(death.crash)
    row = ActorStatus(actor, DEAD, None, None, incarnation, cause, crash=crash, reason=reason)
    if death is not None and (death.is_lost or death.is_deleted):
        row.may_return = death.is_lost
    return row


def crashed_calls(crash: messages.ActorCrashed | None) -> CrashedCalls | None:
    """Return the calls that an incarnation's crash has failed, if there are any."""
    return None if crash is None or not crash.calls else CrashedCalls(crash.error, crash.calls)


def death_outcome(actor: ActorId, death: Death | None) -> bytes:
    """Return the error outcome for calls to a dead actor. `death` is None if it is forgotten."""
    if death is None:
        return _died_outcome(
            actor,
            describe_actor("", ""),
            "its node does not know it, or has forgotten it",
            _RECREATE_ADVICE,
        )
    if isinstance(death.cause, bytes) and death.cause:
        return death.cause
    description = describe_actor(death.class_name, death.name)
    advice = _RECREATE_ADVICE
    if death.is_served:
        advice = "zray.get_actor() finds it when a program serves it again"
    elif death.reason == NODE_LOST and not death.class_name:  # Only its owner node knows its fate.
        advice = f"{_RECREATE_ADVICE}. A detached one may come back, and get_actor() then finds it"
    elif (policy := death.exceeded_policy) is not None:
        limit = f"{policy.max_restarts} restarts in {policy.window_s:g} s"
        advice = f"{_RECREATE_ADVICE} (its restart_policy allows only {limit})"
    elif death.crashed:
        used_up = f"its max_restarts={death.max_restarts} are used up"
        hint = used_up if death.max_restarts else "with max_restarts it would come back by itself"
        advice = f"{_RECREATE_ADVICE} ({hint})"
    return _died_outcome(actor, description, str(death.cause or "it has ended"), advice)


def restart_outcome(actor: Actor) -> bytes:
    """Return the error outcome for calls that had started in the previous incarnation, or b""."""
    if not actor.cause or isinstance(actor.cause, bytes):
        return actor.cause or b""
    spec = actor.spec
    description = describe_actor(spec.class_name, spec.name or "")
    return _unavailable_outcome(
        actor.actor, description, actor.cause, is_sure=actor.started_calls is not None
    )


def journal_lost_error(actor: Actor, journal_node: NodeId) -> errors.ReplayError:
    """Return the error for an actor that cannot recover because the node with its journal is
    lost."""
    description = describe_actor(actor.spec.class_name, actor.spec.name or "")
    reason = f"its journal was lost with node {journal_node.hex()}"
    advice = (
        "no other node has an up-to-date copy"
        if actor.spec.survives_node
        else 'survives="node" keeps a copy on another node'
    )
    if actor.lifecycle.generation:
        advice += ", and zray.get_actor() finds the actor again if that node returns"
    text = f"{description} ({actor.actor.hex()}) can't be recovered: {reason}; {advice}"
    return errors.ReplayError(text, actor_id=actor.actor.hex(), reason=reason)


def journal_damaged_error(actor: Actor, reason: str) -> errors.ReplayError:
    """Return the error for an actor that cannot move, because no copy of its journal is intact."""
    description = describe_actor(actor.spec.class_name, actor.spec.name or "")
    is_durable = actor.spec.durable is not None
    advice = (
        "start the node with the other copy, or see what `zray-node state` can salvage"
        if is_durable
        else LOST_STATE_ADVICE
    )
    text = f"{description} ({actor.actor.hex()}) can't be recovered: {reason}. To go on, {advice}"
    kind = errors.DurabilityError if is_durable else errors.ReplayError
    return kind(text, actor_id=actor.actor.hex(), reason=reason)


def describe_actor(class_name: str, name: str) -> str:
    """Return the name of an actor for error messages."""
    if not class_name:
        return "the actor"
    return f"actor {name!r} of class {class_name}" if name else f"actor {class_name}"


@lru_cache(_CACHE_SIZE)
def _died_outcome(actor: ActorId, description: str, reason: str, advice: str) -> bytes:
    text = f"{description} ({actor.hex()}) is dead: {reason}; {advice}"
    return error_outcome(errors.ActorDiedError(text, actor_id=actor.hex(), reason=reason))


@lru_cache(_CACHE_SIZE)
def _unavailable_outcome(actor: ActorId, description: str, reason: str, *, is_sure: bool) -> bytes:
    started = "which had begun" if is_sure else "which may have begun"
    text = (
        f"{description} ({actor.hex()}) lost this call, {started}: {reason}. The actor"
        " restarts: call it again if running twice does no harm, or set max_task_retries so that"
        " zray does so"
    )
    return error_outcome(errors.ActorUnavailableError(text, actor_id=actor.hex(), reason=reason))
