"""The actor in which ranks meet, without a process around it: its methods run in one event loop."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from zray.util.collective import rendezvous
from zray.util.collective.rendezvous import Assignment, Membership, RankExit, RankInfo, Refused


def person(rank: int, call: int = 0) -> RankInfo:
    """Return a rank; each call to join has an address of its own."""
    return RankInfo(rank, f"worker{rank}", "", "node", f"{rank}.{call}")


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return the actor, which has ranks ask again at once."""
    monkeypatch.setattr(rendezvous, "_JOIN_POLL_S", 0.001)
    return rendezvous._Rendezvous()


def all_live(monkeypatch: pytest.MonkeyPatch, *, but: str = "") -> None:
    async def lives(other: RankInfo) -> bool:
        return other.worker != but

    monkeypatch.setattr(rendezvous, "_is_alive_async", lives)


def test_who_was_interrupted_comes_again_even_to_another_size(
    place: Any, monkeypatch: pytest.MonkeyPatch
):
    all_live(monkeypatch)

    async def meet() -> None:
        assert await place.join("g", person(0), size=2, limit_s=9) is None
        taken = await place.join("g", person(0, 1), size=2, limit_s=9)
        assert "is taken, by process worker0" in taken.text
        await place.withdraw("g", person(0))
        assert await place.join("g", person(0, 1), size=2, limit_s=9) is None
        await place.withdraw("g", person(0, 1))
        assert isinstance(await place.join("g", person(0, 2), size=1, limit_s=9), Membership)

    asyncio.run(meet())


def test_the_dead_do_not_say_how_many_ranks_a_group_has(
    place: Any, monkeypatch: pytest.MonkeyPatch
):
    async def meet() -> None:
        all_live(monkeypatch)
        assert await place.join("g", person(0), size=2, limit_s=9) is None
        refused = await place.join("g", person(1), size=3, limit_s=9)
        assert isinstance(refused, Refused)
        assert "with world_size=3, and others with 2" in refused.text
        all_live(monkeypatch, but="worker0")
        assert await place.join("g", person(1), size=3, limit_s=9) is None

    asyncio.run(meet())


def test_nobody_is_late_while_the_last_one_looks_whether_all_live(
    place: Any, monkeypatch: pytest.MonkeyPatch
):
    async def meet() -> None:
        first = asyncio.create_task(place.join("g", person(0), size=2, limit_s=0.001))

        async def lives(_other: RankInfo) -> bool:
            await asyncio.wait([first])  # So long that the time of the first one is over.
            return True

        monkeypatch.setattr(rendezvous, "_is_alive_async", lives)
        await asyncio.sleep(0)  # The first one comes.
        life = await place.join("g", person(1), size=2, limit_s=9)
        assert isinstance(life, Membership)
        assert first.result() is None
        assert await place.join("g", person(0), size=2, limit_s=0) == life

    asyncio.run(meet())


def test_the_end_of_a_group_does_not_take_the_one_made_in_its_place(place: Any):
    async def meet() -> None:
        made = Assignment(size=1, rank=0, limit_ms=9)
        await place.declare("g", {"actor": made})
        life = await place.join("g", person(0), size=1, limit_s=9)
        await place.declare("g", {"another": made})
        await place.end("g", life.key, RankExit(0, "0 has died"))
        assert await place.declared("g", "another") == made

    asyncio.run(meet())


def test_a_group_in_use_is_remembered_longer_than_newer_ones(
    place: Any, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(rendezvous, "_GROUPS_MAX", 2)

    async def ask(life: Membership) -> Any:
        waits = {"ranks": [0, 1], "payload": None, "limit_s": 0.0}
        return await place.exchange(life.key, 1, 0, **waits)

    async def meet() -> None:
        used = await place.join("a", person(0), size=1, limit_s=9)
        idle = await place.join("b", person(0, 1), size=1, limit_s=9)
        assert await ask(used) == Refused(missing=[1])
        await place.join("c", person(0, 2), size=1, limit_s=9)
        assert await ask(used) == Refused(missing=[1])
        assert await ask(idle) == RankExit(0, "0 has left the group")

    asyncio.run(meet())
