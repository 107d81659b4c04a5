"""The rendezvous actor, through which ranks join a group and leaders exchange data.

There is one actor per job and namespace, for any number of groups. It is an async actor, so waiting
ranks use no CPU. It treats payloads as opaque.
"""

import asyncio
import secrets
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

from zray.context import get_runtime_context
from zray.decorators import remote
from zray.protocol import knobs
from zray.util.collective.group import LEFT
from zray.util.collective.roster import Arrivals
from zray.util.state import rows

_JOIN_POLL_S = 0.5
"""The interval at which a joining rank repeats its call. The actor cannot exit while a call is
pending, so a dead rank's long call would block the next rendezvous."""
_LIVENESS_CHECK_S = 1.0
"""The interval at which an exchange checks whether the missing ranks are alive."""
_GROUPS_MAX = knobs.rebuilds(1000, tiny=1)
"""Beyond this many groups, each new one makes the actor look for groups whose ranks are all gone. A
group with a living rank stays."""


class RankInfo(NamedTuple):
    """The identity and address of a rank."""

    rank: int
    worker: str
    """The id of its process, or "" for a driver."""
    actor: str
    """The id of its actor, or "" for a task or a driver."""
    node: str
    address: str
    """The Unix socket at which the other ranks of its node connect."""


class Membership(NamedTuple):
    """The members of a complete group."""

    key: bytes
    """A secret that only the members know."""
    members: list[RankInfo]


class Refused(NamedTuple):
    """The reason why a rank cannot join, or the ranks that did not arrive in time."""

    text: str = ""
    missing: Sequence[int] = ()


class RankExit(NamedTuple):
    """A rank that is gone, and its exit reason. An empty reason means that it died."""

    rank: int
    reason: str


class Assignment(NamedTuple):
    """An actor's assignment in a group from create_collective_group()."""

    size: int
    rank: int
    limit_ms: int


def get_rendezvous() -> Any:
    """Return the job's rendezvous actor, and create it if necessary."""
    options = {"num_cpus": 0, "max_concurrency": 10_000, "get_if_exists": True}
    name = f"zray.util.collective:{get_runtime_context().get_job_id()}"
    return remote(_Rendezvous).options(name=name, **options).remote()


class _Pending:
    """A join or an exchange that is waiting for ranks."""

    def __init__(self, ranks: Sequence[int]) -> None:
        self.arrivals = Arrivals(ranks)
        self.complete = asyncio.Event()
        self.membership = Membership(secrets.token_bytes(16), [])
        """Used only for a join."""


class _Rendezvous:
    """The actor. It reports failures by return value, to avoid tracebacks."""

    def __init__(self) -> None:
        self._joining: dict[str, _Pending] = {}
        self._exchanges: dict[tuple[bytes, Any], _Pending] = {}
        self._members: dict[bytes, dict[int, RankInfo]] = {}
        """The members of each group by key and rank, the least recently used group first."""
        self._exits: dict[bytes, dict[int, RankExit]] = {}
        """The ranks of those groups that have aborted or left."""
        self._declared: dict[str, dict[str, Assignment]] = {}
        self._current_keys: dict[str, bytes] = {}
        """The key of the newest group with each name."""

    # -- joining ---------------------------------------------------------------------------------

    async def join(
        self, name: str, info: RankInfo, *, size: int, limit_s: float
    ) -> Membership | Refused | None:
        """Return the membership when all ranks have joined. None means that the rank must retry."""
        for key, members in self._members.items():
            if members.get(info.rank) == info:
                return Membership(key, list(members.values()))
        pending = self._joining.get(name)
        if pending is None:
            pending = self._joining[name] = _Pending(range(size))
        if size != len(pending.arrivals.ranks):
            for other in pending.arrivals.received:
                if not await _is_alive_async(other):
                    self._remove_rank(name, pending, other)
            if self._joining.get(name) is not pending:
                return await self.join(name, info, size=size, limit_s=limit_s)
            return Refused(
                f"rank {info.rank} makes the group {name!r} with world_size={size}, and others"
                f" with {len(pending.arrivals.ranks)}"
            )
        previous: RankInfo | None = pending.arrivals.payload_of(info.rank)
        if previous is not None and previous != info:
            if await _is_alive_async(previous):
                holder = f"process {previous.worker}" if previous.worker else "a driver"
                return Refused(f"rank {info.rank} of the group {name!r} is taken, by {holder}")
            if self._joining.get(name) is not pending:  # The group was formed meanwhile.
                return await self.join(name, info, size=size, limit_s=limit_s)
        if previous != info:
            pending.arrivals.add(info.rank, info)
        if not pending.arrivals.missing:
            # An early rank may have died since it joined, and the others could not connect to it.
            for other in pending.arrivals.all_payloads:
                if other != info and not await _is_alive_async(other):
                    self._remove_rank(name, pending, other)
            if not pending.arrivals.missing and self._joining.get(name) is pending:
                del self._joining[name]
                pending.membership.members.extend(pending.arrivals.all_payloads)
                self._register(name, pending.membership)
                pending.complete.set()
                await self._forget_dead_groups()
        # If all ranks are present and only the liveness check is running, none has timed out.
        wait_s = min(limit_s, _JOIN_POLL_S) if pending.arrivals.missing else _JOIN_POLL_S
        try:
            await asyncio.wait_for(pending.complete.wait(), wait_s)
        except TimeoutError:
            missing = pending.arrivals.missing
            if limit_s > _JOIN_POLL_S or not missing:
                return None
            self._remove_rank(name, pending, info)
            return Refused(missing=missing)
        return pending.membership

    async def withdraw(self, name: str, info: RankInfo) -> None:
        """Withdraw a rank that was interrupted while it waited for the others."""
        pending = self._joining.get(name)
        if pending is not None:
            self._remove_rank(name, pending, info)

    def _remove_rank(self, name: str, pending: _Pending, info: RankInfo) -> None:
        """Remove a rank from a pending join, and drop the join if it is empty."""
        pending.arrivals.remove(info.rank, info)
        if not pending.arrivals.received and self._joining.get(name) is pending:
            del self._joining[name]

    def _register(self, name: str, membership: Membership) -> None:
        self._current_keys[name] = membership.key
        self._members[membership.key] = {info.rank: info for info in membership.members}
        self._exits[membership.key] = {}

    async def _forget_dead_groups(self) -> None:
        """Check the two least recently used groups, so that dead ones go faster than they come."""
        if len(self._members) <= _GROUPS_MAX:
            return
        knobs.reached("_GROUPS_MAX")
        for key in list(islice(self._members, 2)):
            for rank in list(self._members.get(key, ())):
                if rank not in self._exits.get(key, ()):
                    await self._check_liveness(key, [rank])
                if key in self._members and rank not in self._exits[key]:
                    self._members[key] = self._members.pop(key)
                    break

    def _forget(self, key: bytes) -> None:
        del self._members[key], self._exits[key]

    async def end(self, name: str, key: bytes, ended: RankExit) -> None:
        """Handle a rank that has aborted or left its group."""
        if self._current_keys.get(name) == key:
            del self._current_keys[name]
            self._declared.pop(name, None)
        if key in self._members:
            self._on_rank_lost(key, ended.rank, ended)

    def _on_rank_lost(self, key: bytes, rank: int, ended: RankExit) -> None:
        """Mark a rank as gone, and wake the exchanges that wait for it."""
        self._exits[key][rank] = ended
        for (group_key, _exchange_id), pending in self._exchanges.items():
            if group_key == key and rank in pending.arrivals.missing:
                pending.complete.set()
        if len(self._exits[key]) == len(self._members[key]):
            self._forget(key)

    # -- declared groups -------------------------------------------------------------------------

    async def declare(self, name: str, assignments: Mapping[str, Assignment]) -> None:
        """Store each actor's assignment, replacing an earlier group with this name."""
        self._current_keys.pop(name, None)  # The old group's end must not delete the declaration.
        self._declared[name] = dict(assignments)

    async def declared(self, name: str, actor: str) -> Assignment | None:
        return self._declared.get(name, {}).get(actor)

    # -- between nodes ---------------------------------------------------------------------------

    async def exchange(
        self,
        key: bytes,
        exchange_id: Any,
        rank: int,
        *,
        ranks: Sequence[int],
        payload: Any,
        limit_s: float,
    ) -> list[Any] | RankExit | Refused:
        """Wait for all `ranks` to reach this exchange, and return their payloads."""
        if key in self._members:  # Mark the group as recently used.
            self._members[key] = self._members.pop(key)
        pending = self._exchanges.get((key, exchange_id))
        if pending is None:
            pending = self._exchanges[key, exchange_id] = _Pending(ranks)
        pending.arrivals.add(rank, payload)
        if not pending.arrivals.missing:
            pending.complete.set()
        deadline = asyncio.get_running_loop().time() + limit_s
        try:
            while pending.arrivals.missing:
                lost = self._exits.get(key)
                if lost is None:  # All ranks have left, including this one.
                    return RankExit(rank, f"{rank} {LEFT}")
                for missing in pending.arrivals.missing:
                    if missing in lost:
                        return lost[missing]
                left_s = deadline - asyncio.get_running_loop().time()
                if left_s <= 0:
                    return Refused(missing=pending.arrivals.missing)
                try:
                    await asyncio.wait_for(pending.complete.wait(), min(left_s, _LIVENESS_CHECK_S))
                except TimeoutError:
                    await self._check_liveness(key, pending.arrivals.missing)
        finally:
            self._exchanges.pop((key, exchange_id), None)
        return pending.arrivals.all_payloads

    async def _check_liveness(self, key: bytes, ranks: Sequence[int]) -> None:
        """Mark those of these ranks that have died as gone."""
        for rank in ranks:
            members = self._members.get(key, {})
            if (
                rank in members
                and not await _is_alive_async(members[rank])
                and key in self._members
            ):
                self._on_rank_lost(key, rank, RankExit(rank, ""))


async def _is_alive_async(info: RankInfo) -> bool:
    return await asyncio.get_running_loop().run_in_executor(None, is_alive, info)


def is_alive(info: RankInfo) -> bool:
    """Return whether a rank is alive. A driver cannot be checked, and counts as alive."""
    if not info.worker:
        return True
    # A killed actor is dead at once, whereas its process exits later.
    of, filters = "workers", [("worker_id", "=", info.worker)]
    if info.actor:
        of = "actors"
        filters += [("actor_id", "=", info.actor), ("state", "!=", "DEAD")]
    known = rows(of, filters=filters, raise_on_missing_output=False)
    return bool(known) or bool(known.missing)
