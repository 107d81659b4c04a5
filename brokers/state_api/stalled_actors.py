"""Finds the stalled actors of this node: calls wait, and none has finished for a long time.

The workers report their queues on request (actors/telemetry/stalls.py), so calls pay nothing.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from zray.protocol import knobs
from zray.protocol.rows import QueueWait

from ..actor_manager.death_notices import describe_actor

if TYPE_CHECKING:
    from ..node import Node

_CONFIRM_S = 0.2
"""A call that an idle actor is just receiving no longer waits after this time."""
_ACTORS_SHOWN = knobs.counts(5)
"""The stalled actors that `status` names. It counts the others."""


async def stalled_actors(node: Node, stall_s: float) -> list[QueueWait]:
    """Return the actors whose queues have not advanced for `stall_s`, the longest stall first."""

    async def sample(workers: list[bytes]) -> list[tuple[bytes, QueueWait]]:
        states, _silent = await node.process_queries.query(workers, None)
        rows = (
            (worker, QueueWait(*row))
            for worker, state in states.items()
            for row in state.get("queue_waits", ())
        )
        return [(worker, row) for worker, row in rows if row.stalled_s >= stall_s]

    processes, hosts = node.processes.by_id.items(), node.actor_manager.by_worker
    workers = [key for key, each in processes if each.role == "worker" or hosts.get(key)]
    if not (suspects := await sample(workers)):
        return []
    await node.loop.sleep(_CONFIRM_S)
    calls = {row.first_waiting for _worker, row in suspects}
    again = await sample(sorted({worker for worker, _row in suspects}))
    confirmed = (row for _worker, row in again if row.first_waiting in calls)
    return sorted(confirmed, key=lambda row: -row.stalled_s)


def stall_problems(actors: list[QueueWait], stall_s: float) -> Iterator[str]:
    for row in actors[:_ACTORS_SHOWN]:
        waiting = "1 call waits" if row.waiting_calls == 1 else f"{row.waiting_calls} calls wait"
        key = f" of key {row.key}" if row.key else ""
        behind = f"{row.running}(){key}" if row.running else "other work in its process"
        yield (
            f"{describe_actor(row.class_name, row.name)} is stalled: {waiting} behind {behind},"
            f" and none has finished for {row.stalled_s:.0f} s. `zray-node why {row.actor_id}`"
            f" shows the stack. If that duration is normal, raise stall_s above {stall_s:g}"
        )
    if len(actors) > _ACTORS_SHOWN:
        knobs.reached("_ACTORS_SHOWN")
        yield f"{len(actors) - _ACTORS_SHOWN} more actors are stalled: see `status --json`"
    if unlisted := sum(row.unlisted for row in actors):
        yield f"up to {unlisted} more actors are stalled, too many for their workers to list"
