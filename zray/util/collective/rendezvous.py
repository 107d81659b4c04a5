"""The rendezvous actor, through which ranks join a group and leaders exchange data.

There is one actor per job and namespace, for any number of groups. It is an async actor, so waiting
ranks use no CPU. It treats payloads as opaque.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from zray._decorators import remote
from zray.context import get_runtime_context
from zray.util.collective.group import LEFT
from zray.util.collective.roster import Roll
from zray.util.state import rows

_PATIENCE_S = 0.5
"""The interval at which a joining rank repeats its call. The actor cannot exit while a call is
pending, so a dead rank's long call would block the next rendezvous."""
_LOOK_S = 1.0
"""The interval at which an exchange checks whether the missing ranks are alive."""
_LIVES_MAX = 1000


class Person(NamedTuple):
    """The identity and address of a rank."""

    rank: int
    worker: str
    """The id of its process, or "" for a driver."""
    actor: str
    """The id of its actor, or "" for a task or a driver."""
    node: str
    address: str
    """The Unix socket at which the other ranks of its node connect."""


class Life(NamedTuple):
    """The members of a complete group."""

    key: bytes
    """A secret that only the members know."""
    people: list[Person]


class Refused(NamedTuple):
    """The reason why a rank cannot join, or the ranks that did not arrive in time."""

    text: str = ""
    missing: Sequence[int] = ()


class Ended(NamedTuple):
    """A rank that is gone, and its exit reason. An empty reason means that it died."""

    rank: int
    words: str


class Declared(NamedTuple):
    """An actor's assignment in a group from create_collective_group()."""

    size: int
    rank: int
    limit_ms: int


def meeting() -> Any:
    """Return the job's rendezvous actor, and create it if necessary."""
    options = {"num_cpus": 0, "max_concurrency": 10_000, "get_if_exists": True}
    name = f"zray.util.collective:{get_runtime_context().get_job_id()}"
    return remote(_Meeting).options(name=name, **options).remote()


class _Open:
    """A join or an exchange that is waiting for ranks."""

    def __init__(self, ranks: Sequence[int]) -> None:
        self.roll = Roll(ranks)
        self.whole = asyncio.Event()
        self.life = Life(secrets.token_bytes(16), [])
        """Used only for a join."""


class _Meeting:
    """The actor. It reports failures by return value, to avoid tracebacks."""

    def __init__(self) -> None:
        self._joining: dict[str, _Open] = {}
        self._exchanges: dict[tuple[bytes, Any], _Open] = {}
        self._people: dict[bytes, dict[int, Person]] = {}
        """The members of the most recently used groups, by key and rank."""
        self._gone: dict[bytes, dict[int, Ended]] = {}
        """The ranks of those groups that have aborted or left."""
        self._declared: dict[str, dict[str, Declared]] = {}
        self._lives: dict[str, bytes] = {}
        """The key of the newest group with each name."""

    # -- joining ---------------------------------------------------------------------------------

    async def join(
        self, name: str, info: Person, *, size: int, limit_s: float
    ) -> Life | Refused | None:
        """Return the membership when all ranks have joined. None means that the rank must retry."""
        for key, members in self._people.items():
            if members.get(info.rank) == info:
                return Life(key, list(members.values()))
        pending = self._joining.get(name)
        if pending is None:
            pending = self._joining[name] = _Open(range(size))
        if size != len(pending.roll.ranks):
            for other in pending.roll.here:
                if not await _lives(other):
                    self._strike(name, pending, other)
            if self._joining.get(name) is not pending:
                return await self.join(name, info, size=size, limit_s=limit_s)
            return Refused(
                f"rank {info.rank} makes the group {name!r} with world_size={size}, and others"
                f" with {len(pending.roll.ranks)}"
            )
        previous: Person | None = pending.roll.brought_by(info.rank)
        if previous is not None and previous != info:
            if await _lives(previous):
                holder = f"process {previous.worker}" if previous.worker else "a driver"
                return Refused(f"rank {info.rank} of the group {name!r} is taken, by {holder}")
            if self._joining.get(name) is not pending:  # The group was formed meanwhile.
                return await self.join(name, info, size=size, limit_s=limit_s)
        if previous != info:
            pending.roll.came(info.rank, info)
        if not pending.roll.missing:
            # An early rank may have died since it joined, and the others could not connect to it.
            for other in pending.roll.everything:
                if other != info and not await _lives(other):
                    self._strike(name, pending, other)
            if not pending.roll.missing and self._joining.get(name) is pending:
                del self._joining[name]
                pending.life.people.extend(pending.roll.everything)
                self._keep(name, pending.life)
                pending.whole.set()
        # If all ranks are present and only the liveness check is running, none has timed out.
        wait_s = min(limit_s, _PATIENCE_S) if pending.roll.missing else _PATIENCE_S
        try:
            await asyncio.wait_for(pending.whole.wait(), wait_s)
        except TimeoutError:
            missing = pending.roll.missing
            if limit_s > _PATIENCE_S or not missing:
                return None
            self._strike(name, pending, info)
            return Refused(missing=missing)
        return pending.life

    async def withdraw(self, name: str, info: Person) -> None:
        """Withdraw a rank that was interrupted while it waited for the others."""
        pending = self._joining.get(name)
        if pending is not None:
            self._strike(name, pending, info)

    def _strike(self, name: str, pending: _Open, info: Person) -> None:
        """Remove a rank from a pending join, and drop the join if it is empty."""
        pending.roll.went(info.rank, info)
        if not pending.roll.here and self._joining.get(name) is pending:
            del self._joining[name]

    def _keep(self, name: str, membership: Life) -> None:
        self._lives[name] = membership.key
        self._people[membership.key] = {info.rank: info for info in membership.people}
        self._gone[membership.key] = {}
        while len(self._people) > _LIVES_MAX:
            self._forget(next(iter(self._people)))

    def _forget(self, key: bytes) -> None:
        del self._people[key], self._gone[key]

    async def end(self, name: str, key: bytes, ended: Ended) -> None:
        """Handle a rank that has aborted or left its group."""
        if self._lives.get(name) == key:
            del self._lives[name]
            self._declared.pop(name, None)
        if key in self._people:
            self._went(key, ended.rank, ended)

    def _went(self, key: bytes, rank: int, ended: Ended) -> None:
        """Mark a rank as gone, and wake the exchanges that wait for it."""
        self._gone[key][rank] = ended
        for (group_key, _exchange_id), pending in self._exchanges.items():
            if group_key == key and rank in pending.roll.missing:
                pending.whole.set()
        if len(self._gone[key]) == len(self._people[key]):
            self._forget(key)

    # -- declared groups -------------------------------------------------------------------------

    async def declare(self, name: str, assignments: Mapping[str, Declared]) -> None:
        """Store each actor's assignment, replacing an earlier group with this name."""
        self._lives.pop(name, None)  # The old group's end must not delete the declaration.
        self._declared[name] = dict(assignments)

    async def declared(self, name: str, actor: str) -> Declared | None:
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
    ) -> list[Any] | Ended | Refused:
        """Wait for all `ranks` to reach this exchange, and return their payloads."""
        if key in self._people:  # Mark the group as recently used.
            self._people[key] = self._people.pop(key)
        pending = self._exchanges.get((key, exchange_id))
        if pending is None:
            pending = self._exchanges[key, exchange_id] = _Open(ranks)
        pending.roll.came(rank, payload)
        if not pending.roll.missing:
            pending.whole.set()
        deadline = asyncio.get_running_loop().time() + limit_s
        try:
            while pending.roll.missing:
                lost = self._gone.get(key)
                if lost is None:  # All ranks have left, including this one.
                    return Ended(rank, f"{rank} {LEFT}")
                for missing in pending.roll.missing:
                    if missing in lost:
                        return lost[missing]
                left_s = deadline - asyncio.get_running_loop().time()
                if left_s <= 0:
                    return Refused(missing=pending.roll.missing)
                try:
                    await asyncio.wait_for(pending.whole.wait(), min(left_s, _LOOK_S))
                except TimeoutError:
                    await self._look_for(key, pending.roll.missing)
        finally:
            self._exchanges.pop((key, exchange_id), None)
        return pending.roll.everything

    async def _look_for(self, key: bytes, ranks: Sequence[int]) -> None:
        """Mark those of these ranks that have died as gone."""
        for rank in ranks:
            members = self._people.get(key, {})
            if rank in members and not await _lives(members[rank]) and key in self._people:
                self._went(key, rank, Ended(rank, ""))


async def _lives(info: Person) -> bool:
    return await asyncio.get_running_loop().run_in_executor(None, lives, info)


def lives(info: Person) -> bool:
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
