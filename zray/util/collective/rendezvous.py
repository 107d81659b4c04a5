"""The actor in which the ranks of a group find each other, and nodes exchange what they have.

What    meeting() finds or starts it: one for each job and namespace, however many groups there are.
        A rank that waits here waits asleep; large arrays pass by, as references.
Never   looks into what is exchanged.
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
"""A rank that joins asks again after so long. The actor ends only with its last call, and one of a
rank that has died would keep the next meeting from beginning."""
_LOOK_S = 1.0
"""After so long a wait for ranks of other nodes, and again, this looks whether they live."""
_LIVES_MAX = 1000


class Person(NamedTuple):
    """A rank, as the others have to know it."""

    rank: int
    worker: str
    """Id of its process, empty for a driver."""
    actor: str
    """Id of the actor that it is, empty for a task or a driver."""
    node: str
    address: str
    """Where those of its node reach it."""


class Life(NamedTuple):
    """A group that has come together."""

    key: bytes
    """Nobody else knows it."""
    people: list[Person]


class Refused(NamedTuple):
    """Why a rank can't join, or who has not come."""

    text: str = ""
    missing: Sequence[int] = ()


class Ended(NamedTuple):
    """A rank that is gone, with its last words; without any it has died."""

    rank: int
    words: str


class Declared(NamedTuple):
    """The place of an actor in a group that a driver has made for it."""

    size: int
    rank: int
    limit_ms: int


def meeting() -> Any:
    """Return the handle of the actor."""
    options = {"num_cpus": 0, "max_concurrency": 10_000, "get_if_exists": True}
    name = f"zray.util.collective:{get_runtime_context().get_job_id()}"
    return remote(_Meeting).options(name=name, **options).remote()


class _Open:
    """A roll, and who waits for it."""

    def __init__(self, ranks: Sequence[int]) -> None:
        self.roll = Roll(ranks)
        self.whole = asyncio.Event()
        self.life = Life(secrets.token_bytes(16), [])
        """For those who join."""


class _Meeting:
    """The actor. What can't be done is an answer, not an error with a traceback."""

    def __init__(self) -> None:
        self._joining: dict[str, _Open] = {}
        self._exchanges: dict[tuple[bytes, Any], _Open] = {}
        self._people: dict[bytes, dict[int, Person]] = {}
        """By rank, of the groups that lived last."""
        self._gone: dict[bytes, dict[int, Ended]] = {}
        """Of those: who has ended the group on its node, or has left it."""
        self._declared: dict[str, dict[str, Declared]] = {}
        self._lives: dict[str, bytes] = {}
        """The key of the newest group of each name."""

    # -- joining ---------------------------------------------------------------------------------

    async def join(
        self, name: str, person: Person, *, size: int, limit_s: float
    ) -> Life | Refused | None:
        """Return who is in the group, once all ranks have come; None: ask again."""
        for key, people in self._people.items():
            if people.get(person.rank) == person:
                return Life(key, list(people.values()))
        room = self._joining.get(name)
        if room is None:
            room = self._joining[name] = _Open(range(size))
        if size != len(room.roll.ranks):
            for other in room.roll.here:
                if not await _lives(other):
                    self._strike(name, room, other)
            if self._joining.get(name) is not room:
                return await self.join(name, person, size=size, limit_s=limit_s)
            return Refused(
                f"rank {person.rank} makes the group {name!r} with world_size={size}, and others"
                f" with {len(room.roll.ranks)}"
            )
        before: Person | None = room.roll.brought_by(person.rank)
        if before is not None and before != person:
            if await _lives(before):
                who = f"process {before.worker}" if before.worker else "a driver"
                return Refused(f"rank {person.rank} of the group {name!r} is taken, by {who}")
            if self._joining.get(name) is not room:  # They have begun without this one.
                return await self.join(name, person, size=size, limit_s=limit_s)
        if before != person:
            room.roll.came(person.rank, person)
        if not room.roll.missing:
            # Who came first may have died since, and nobody could connect to it.
            for other in room.roll.everything:
                if other != person and not await _lives(other):
                    self._strike(name, room, other)
            if not room.roll.missing and self._joining.get(name) is room:
                del self._joining[name]
                room.life.people.extend(room.roll.everything)
                self._keep(name, room.life)
                room.whole.set()
        # All may have come, and somebody looks whether they live: then nobody is late.
        wait_s = min(limit_s, _PATIENCE_S) if room.roll.missing else _PATIENCE_S
        try:
            await asyncio.wait_for(room.whole.wait(), wait_s)
        except TimeoutError:
            missing = room.roll.missing
            if limit_s > _PATIENCE_S or not missing:
                return None
            self._strike(name, room, person)
            return Refused(missing=missing)
        return room.life

    async def gave_up(self, name: str, person: Person) -> None:
        """A rank was interrupted while it waited for the others."""
        room = self._joining.get(name)
        if room is not None:
            self._strike(name, room, person)

    def _strike(self, name: str, room: _Open, person: Person) -> None:
        """Take a rank off a roll, which is over when nobody is left on it."""
        room.roll.went(person.rank, person)
        if not room.roll.here and self._joining.get(name) is room:
            del self._joining[name]

    def _keep(self, name: str, life: Life) -> None:
        """Remember who is in a group."""
        self._lives[name] = life.key
        self._people[life.key] = {person.rank: person for person in life.people}
        self._gone[life.key] = {}
        while len(self._people) > _LIVES_MAX:
            self._forget(next(iter(self._people)))

    def _forget(self, key: bytes) -> None:
        del self._people[key], self._gone[key]

    async def end(self, name: str, key: bytes, ended: Ended) -> None:
        """Hear from a rank that has ended its group, or has left it."""
        if self._lives.get(name) == key:
            del self._lives[name]
            self._declared.pop(name, None)
        if key in self._people:
            self._went(key, ended.rank, ended)

    def _went(self, key: bytes, rank: int, ended: Ended) -> None:
        """Wake who waits for a rank that will not come."""
        self._gone[key][rank] = ended
        for (of, _turn), room in self._exchanges.items():
            if of == key and rank in room.roll.missing:
                room.whole.set()
        if len(self._gone[key]) == len(self._people[key]):
            self._forget(key)

    # -- groups that a driver makes --------------------------------------------------------------

    async def declare(self, name: str, places: Mapping[str, Declared]) -> None:
        """Keep who is which rank, by actor; a group of that name that was made before is over."""
        self._lives.pop(name, None)  # Its end would else take this with it.
        self._declared[name] = dict(places)

    async def declared(self, name: str, actor: str) -> Declared | None:
        """Return the place of an actor; None where it has none."""
        return self._declared.get(name, {}).get(actor)

    # -- between nodes ---------------------------------------------------------------------------

    async def exchange(
        self, key: bytes, turn: Any, rank: int, *, ranks: Sequence[int], brings: Any, limit_s: float
    ) -> list[Any] | Ended | Refused:
        """Return what all these ranks have brought to this turn."""
        if key in self._people:  # What is in use is forgotten last.
            self._people[key] = self._people.pop(key)
        room = self._exchanges.get((key, turn))
        if room is None:
            room = self._exchanges[key, turn] = _Open(ranks)
        room.roll.came(rank, brings)
        if not room.roll.missing:
            room.whole.set()
        deadline = asyncio.get_running_loop().time() + limit_s
        try:
            while room.roll.missing:
                gone = self._gone.get(key)
                if gone is None:  # All have gone, this one too.
                    return Ended(rank, f"{rank} {LEFT}")
                for missing in room.roll.missing:
                    if missing in gone:
                        return gone[missing]
                left_s = deadline - asyncio.get_running_loop().time()
                if left_s <= 0:
                    return Refused(missing=room.roll.missing)
                try:
                    await asyncio.wait_for(room.whole.wait(), min(left_s, _LOOK_S))
                except TimeoutError:
                    await self._look_for(key, room.roll.missing)
        finally:
            self._exchanges.pop((key, turn), None)
        return room.roll.everything

    async def _look_for(self, key: bytes, ranks: Sequence[int]) -> None:
        """Look whether ranks that are waited for live."""
        for rank in ranks:
            people = self._people.get(key, {})
            if rank in people and not await _lives(people[rank]) and key in self._people:
                self._went(key, rank, Ended(rank, ""))


async def _lives(person: Person) -> bool:
    return await asyncio.get_running_loop().run_in_executor(None, lives, person)


def lives(person: Person) -> bool:
    """Return whether a rank lives; of a driver nobody here could say that it does not."""
    if not person.worker:
        return True
    # An actor that was killed is dead at once, and its process some time later.
    of, filters = "workers", [("worker_id", "=", person.worker)]
    if person.actor:
        of = "actors"
        filters += [("actor_id", "=", person.actor), ("state", "!=", "DEAD")]
    known = rows(of, filters=filters, raise_on_missing_output=False)
    return bool(known) or bool(known.missing)
