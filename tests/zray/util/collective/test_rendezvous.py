"""Tests the rendezvous actor in one event loop, without a process."""

import asyncio
from typing import Any

import pytest

from zray.util.collective import rendezvous
from zray.util.collective.rendezvous import Assignment, Membership, RankExit, RankInfo, Refused


def person(rank: int, call: int = 0) -> RankInfo:
    """Return the info of a rank. Each join attempt has its own address."""
    return RankInfo(rank, f"worker{rank}", "", "node", f"{rank}.{call}")


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return the actor, configured so that ranks poll again immediately."""
    monkeypatch.setattr(rendezvous, "_JOIN_POLL_S", 0.001)
    return rendezvous._Rendezvous()


def all_live(monkeypatch: pytest.MonkeyPatch, *, but: str = "") -> None:
    async def lives(other: RankInfo) -> bool:
        return other.worker != but

    monkeypatch.setattr(rendezvous, "_is_alive_async", lives)


def test_an_interrupted_rank_can_rejoin_even_with_another_world_size(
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


def test_a_dead_rank_does_not_fix_the_world_size(place: Any, monkeypatch: pytest.MonkeyPatch):
    async def meet() -> None:
        all_live(monkeypatch)
        assert await place.join("g", person(0), size=2, limit_s=9) is None
        refused = await place.join("g", person(1), size=3, limit_s=9)
        assert isinstance(refused, Refused)
        assert "with world_size=3, and others with 2" in refused.text
        all_live(monkeypatch, but="worker0")
        assert await place.join("g", person(1), size=3, limit_s=9) is None

    asyncio.run(meet())


def test_no_rank_times_out_during_the_liveness_check_of_the_last_joiner(
    place: Any, monkeypatch: pytest.MonkeyPatch
):
    async def meet() -> None:
        first = asyncio.create_task(place.join("g", person(0), size=2, limit_s=0.001))

        async def lives(_other: RankInfo) -> bool:
            await asyncio.wait([first])  # Waits until the first rank's timeout has expired.
            return True

        monkeypatch.setattr(rendezvous, "_is_alive_async", lives)
        await asyncio.sleep(0)  # Lets the first rank join.
        life = await place.join("g", person(1), size=2, limit_s=9)
        assert isinstance(life, Membership)
        assert first.result() is None
        assert await place.join("g", person(0), size=2, limit_s=0) == life

    asyncio.run(meet())


def test_ending_a_group_does_not_remove_its_replacement(place: Any):
    async def meet() -> None:
        made = Assignment(size=1, rank=0, limit_ms=9)
        await place.declare("g", {"actor": made})
        life = await place.join("g", person(0), size=1, limit_s=9)
        await place.declare("g", {"another": made})
        await place.end("g", life.key, RankExit(0, "0 has died"))
        assert await place.declared("g", "another") == made

    asyncio.run(meet())


@pytest.mark.reaches("util.collective.rendezvous._GROUPS_MAX", 2)
def test_a_full_table_forgets_only_groups_without_a_living_rank(
    place: Any, monkeypatch: pytest.MonkeyPatch
):
    all_live(monkeypatch, but="dead")

    async def ask(life: Membership) -> Any:
        waits = {"ranks": [0, 1], "payload": None, "limit_s": 0.0}
        return await place.exchange(life.key, 1, 0, **waits)

    async def meet() -> None:
        living = await place.join("a", person(0), size=1, limit_s=9)
        dead = await place.join("b", person(0, 1)._replace(worker="dead"), size=1, limit_s=9)
        for number in range(2, 6):
            await place.join(f"c{number}", person(0, number), size=1, limit_s=9)
        assert await ask(living) == Refused(missing=[1])
        assert await ask(dead) == RankExit(0, "0 has left the group")

    asyncio.run(meet())
