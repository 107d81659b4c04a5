"""Tests collective operations between actors of one node, and cleanup after kills."""

import os
import signal
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zray
import zray.util.collective as col
from tests.cluster.ranks import Rank, check_operations, each_operation, on_all, ones
from tests.waiting import wait_until
from zray.errors import CollectiveError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.any_driver]

SIZE = 3


@pytest.fixture
def ranks() -> Any:
    made = [Rank.remote() for _ in range(SIZE)]
    zray.get([actor.init.remote(rank) for rank, actor in enumerate(made)])
    yield made
    for actor in made:
        zray.kill(actor)


def test_every_operation_matches_numpy(ranks: list[Any]):
    check_operations(on_all(ranks, each_operation, 2), 2)


def test_mismatched_calls_fail_on_all_ranks_and_are_named(ranks: list[Any]):
    def differs():
        if col.get_rank() == 1:
            col.barrier()
        else:
            col.allreduce(np.ones(3))

    for error in on_all(ranks, differs):
        assert isinstance(error, ValueError)
        assert "rank 1 calls barrier(), and rank 0 allreduce (float64 of shape (3,), SUM)" in str(
            error
        )
    assert on_all(ranks, ones, 5) == [(3.0, 3.0)] * SIZE


def test_a_killed_rank_is_named_and_the_group_can_be_recreated(ranks: list[Any]):
    def without_end():
        while True:
            col.allreduce(np.ones(1_000_000))

    assert on_all(ranks, ones, 5) == [(3.0, 3.0)] * SIZE
    pid = zray.get(ranks[1].pid.remote())
    refs = [actor.call.remote(without_end) for actor in ranks]
    os.kill(pid, signal.SIGKILL)
    for ref in (refs[0], refs[2]):
        error = ref.exception()
        assert isinstance(error, CollectiveError)
        assert (error.rank, error.group_name) == (1, "default")
        assert "rank 1 has died" in str(error)
    assert isinstance(on_all(ranks[:1], ones, 5)[0], CollectiveError)
    ranks[1] = Rank.remote()
    zray.get([actor.init.remote(rank) for rank, actor in enumerate(ranks)])
    assert on_all(ranks, ones, 5) == [(3.0, 3.0)] * SIZE


def test_a_replay_does_not_repeat_an_operation():
    @zray.remote(num_cpus=0, recovery="replay")
    class Adder:
        total = 0.0

        def join(self, rank):
            col.init_collective_group(2, rank, group_name="replayed")

        def step(self):
            col.allreduce(part := np.ones(1), group_name="replayed")
            self.total += part[0]

        def read(self):
            return self.total

    adders = [Adder.remote() for _ in range(2)]
    zray.get([each.join.remote(rank) for rank, each in enumerate(adders)])
    for _ in range(3):
        zray.get([each.step.remote() for each in adders])
    zray.kill(adders[1], no_restart=False)
    assert zray.get([each.read.remote() for each in adders]) == [6.0, 6.0]


def shared_files(pid: int | str = "self") -> set[str]:
    """Return the inodes of the zray memfds that a process has mapped."""
    try:
        lines = Path(f"/proc/{pid}/maps").read_text(encoding="utf-8").splitlines()
    except OSError:
        return set()
    return {line.split()[4] for line in lines if "memfd:zray-store" in line}


def test_no_memory_is_left_when_all_ranks_are_killed(ranks: list[Any]):
    def mapped_by(pids: Iterable[int | str]) -> set[str]:
        return set().union(*map(shared_files, pids))

    def processes() -> set[int]:
        return {int(name) for name in os.listdir("/proc") if name.isdigit()}

    assert on_all(ranks, ones, 10) == [(3.0, 3.0)] * SIZE
    pids = set(zray.get([actor.pid.remote() for actor in ranks]))
    (of_the_group,) = mapped_by(pids) - mapped_by(processes() - pids)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: of_the_group not in mapped_by(processes()))


def test_a_rank_that_does_not_join_is_named():
    actor = Rank.remote()
    error = actor.init.remote(0, 3, "alone", 100).exception()
    assert isinstance(error, CollectiveError)
    assert "rank 1 did not come to init_collective_group() within 0.1 s, nor did rank 2" in str(
        error
    )
    zray.kill(actor)


def test_a_rank_is_taken_while_its_process_is_alive():
    actors = [Rank.remote() for _ in range(3)]
    joins = [actor.init.remote(0, 2, "taken") for actor in actors[:2]]
    (refused,), (waits,) = zray.wait(joins)
    assert "rank 0 of the group 'taken' is taken, by process" in str(refused.exception())
    zray.kill(actors.pop(joins.index(waits)))
    assert isinstance(waits.exception(), zray.exceptions.ActorDiedError)
    zray.get([actor.init.remote(rank, 2, "taken") for rank, actor in enumerate(actors)])
    for actor in actors:
        zray.kill(actor)


def test_a_driver_can_create_a_group_on_behalf_of_its_actors():
    actors = [Rank.remote() for _ in range(2)]

    def rank_after_a_barrier():
        col.barrier("made")
        return col.get_rank("made")

    for ranks in ([1, 0], [0, 1]):  # The second group replaces the first.
        col.create_collective_group(actors, 2, ranks, group_name="made")
        assert on_all(actors, rank_after_a_barrier) == ranks
    for actor in actors:
        zray.kill(actor)


@pytest.mark.parametrize(
    ("backend", "size", "ranks", "says"),
    [
        ("nccl", 2, [0, 1], "backend='gloo'"),
        ("gloo", 2, [0, 0], "each actor has one rank from 0 to 1"),
        ("gloo", 3, [0, 1], "from 0 to 2"),
        ("gloo", 0, [], "world_size=0"),
    ],
)
def test_invalid_group_parameters_are_rejected(
    backend: str, size: int, ranks: list[int], says: str
):
    with pytest.raises(ValueError, match=says):
        col.create_collective_group([None] * len(ranks), size, ranks, backend)


def test_invalid_arrays_and_calls_are_rejected():
    col.init_collective_group(1, 0, group_name="one")
    fixed = np.ones(2)
    fixed.flags.writeable = False
    with pytest.raises(ValueError, match="read-only"):
        col.allreduce(fixed, "one")
    col.allreduce(np.ones((3, 0)), "one")  # An empty array has no overlapping elements.
    with pytest.raises(ValueError, match="overlapping elements"):
        col.allreduce(np.lib.stride_tricks.as_strided(np.ones(1), (3,), (0,)), "one")
    with pytest.raises(TypeError, match="can't be reduced"):
        col.allreduce(np.array(["a"]), "one")
    with pytest.raises(TypeError, match="not list"):
        col.allreduce([1.0], "one")
    with pytest.raises(ValueError, match="src_rank=1"):
        col.broadcast(fixed, 1, "one")
    with pytest.raises(RuntimeError, match="already"):
        col.init_collective_group(1, 0, group_name="one")
    col.destroy_collective_group("one")
    with pytest.raises(RuntimeError, match="no group 'one'"):
        col.barrier("one")
    with pytest.raises(AttributeError, match="CPU memory"):
        _ = col.allreduce_multigpu  # type: ignore[attr-defined]
