"""Tests collective operations on the direct links between leaders, with faults in those links."""

import contextlib
import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zray
import zray.util.collective as col
from tests import last_release, link_modes
from tests.cluster.ranks import Rank, check_operations, each_operation, on_all, ones
from tests.leases import DEFAULT_LEASE_S
from tests.waiting import wait_until
from zray.client import global_state
from zray.errors import CollectiveError, TaskCancelledError
from zray.protocol import messages
from zray.state import ask
from zray.testing import Cluster
from zray.util.collective import bootstrap, group_manager, inter_node, link_protocol
from zray.util.collective.link_protocol import Phase
from zray.util.collective.rendezvous import get_rendezvous

pytestmark = pytest.mark.slow

PLACES = [0, 1, 2, 0, 2]
"""The node of each rank. The ranks 0 to 2 are the leaders."""
SIZE = len(PLACES)
UNLINKED_NODE = 3
PLAIN_NODES = [1, 2]


@pytest.fixture(scope="module")
def nodes() -> Iterator[Cluster]:
    if link_modes.current() in ("off", "cut"):
        pytest.skip("the tests need links that only they end")
    with Cluster(lease_s=DEFAULT_LEASE_S) as made:
        for node in range(4):
            has_links = node != UNLINKED_NODE
            options = {"direct_links": has_links, "encrypt_objects": node not in PLAIN_NODES}
            made.add_node(num_cpus=1, resources={f"node{node}": 20}, **options)
        with zray.init(made.address):
            yield made


@pytest.fixture
def new_group(nodes: Cluster) -> Iterator[Any]:
    made: list[Any] = []

    def create(places: list[int] = PLACES, *, is_linked: bool = True) -> list[Any]:
        ranks = [Rank.options(resources={f"node{node}": 1}).remote() for node in places]
        made.extend(ranks)
        join(ranks)
        if is_linked:
            link(ranks)
        return ranks

    yield create
    for actor in made:
        zray.kill(actor)


def join(ranks: list[Any]) -> None:
    zray.get([actor.init.remote(rank, len(ranks)) for rank, actor in enumerate(ranks)])


def bridge() -> Any:
    return group_manager._joined["default"].algorithms._bridge


def state() -> tuple[Phase, int] | None:
    """Pass a barrier, and return the phase and the epoch of this rank's links."""
    col.barrier()
    rounds = bridge()._rounds
    return rounds and (rounds.mesh.agreement.phase, rounds.mesh.agreement.epoch)


def link(ranks: list[Any]) -> int:
    """Pass barriers until the leaders use links, and return their epoch."""

    def linked() -> Any:
        (found,) = set(on_all(ranks, state)) - {None}
        return found[0] is Phase.LINKED and found

    return wait_until(linked)[1]


def link_up() -> None:
    """Do as link() does, from within a leader."""
    wait_until(lambda: state()[0] is Phase.LINKED)


def set_timeout(limit_s: float) -> None:
    group_manager._joined["default"].communicator.limit_s = limit_s


def pending_exchanges() -> int:
    return zray.get(get_rendezvous().__ray_call__.remote(lambda actor: len(actor._exchanges)))


def digest(count: int, dtype: str = "f4", op: col.ReduceOp = col.ReduceOp.SUM) -> str:
    """Allreduce numbers whose result depends on the order, and return a hash of its bits."""
    rng = np.random.default_rng(col.get_rank())
    real = rng.standard_normal(2 * count) * 10.0 ** rng.integers(-2, 3, 2 * count)
    array = (real.view("c16") if dtype == "c8" else real[:count]).astype(dtype)
    col.allreduce(array, op=op)
    return hashlib.sha256(array).hexdigest()


class FaultySocket:
    """Sends some bytes, and then has a fault."""

    def __init__(self, inner: Any, passes: int, fault: str) -> None:
        self.inner = inner
        self.passes = passes
        self.fault = fault

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def send(self, data: memoryview, flags: int) -> int:
        if self.passes:
            count = self.inner.send(data[: self.passes], flags)
            self.passes -= count
            return count
        if self.fault == "black hole":
            return len(data)
        if self.fault == "stop":
            os.kill(os.getpid(), signal.SIGSTOP)
        if self.fault == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        with contextlib.suppress(OSError):
            self.inner.shutdown(socket.SHUT_RDWR)
        return self.inner.send(data, flags)


def inject(peer: int, passes: int, fault: str) -> None:
    wire = bridge()._rounds.mesh.wires[peer]
    wire.socket = FaultySocket(wire.socket, passes, fault)


BARRIER_BYTES = 22 + 13 + len("barrier()")
"""The TLS record of a barrier's message. The acknowledgement follows it."""


@pytest.mark.parametrize("places", [PLACES, [0, 1, 0]], ids=["three nodes", "two nodes"])
def test_every_operation_matches_numpy(new_group: Any, places: list[int]) -> None:
    ranks = new_group(places)
    for count in (0, 1, 100_001):
        found = on_all(ranks, each_operation, count)
        if count:
            check_operations(found, count)
        assert not any(isinstance(each, Exception) for each in found)


def test_links_give_the_same_bits_and_need_no_actor(new_group: Any) -> None:
    cases = [
        *((count, "f4", col.ReduceOp.SUM) for count in (1, 1000, 100_001, 2_200_001)),
        (100_001, "c8", col.ReduceOp.PRODUCT),
        (100_001, "f2", col.ReduceOp.SUM),
        (100_001, "i1", col.ReduceOp.MAX),
    ]

    def digests() -> list[str]:
        return [digest(*case) for case in cases]

    def lose_actor() -> None:
        link_protocol.SILENCE_S = 1e3
        bridge()._rendezvous = None

    def refuse_links() -> None:
        bootstrap.may_link = lambda _runtime: False

    ranks = new_group()
    on_all(ranks, lose_actor)
    linked = on_all(ranks, digests)
    on_all(ranks, col.destroy_collective_group)
    on_all(ranks[1:2], refuse_links)
    join(ranks)
    assert on_all(ranks, state) == [None] * SIZE
    assert linked == on_all(ranks, digests) == [linked[0]] * SIZE


@pytest.mark.parametrize("fault", ["reset", "black hole"])
def test_a_link_that_fails_in_an_operation_changes_no_result(new_group: Any, fault: str) -> None:
    def hurry() -> None:
        link_protocol._PAUSE_S_MAX = 0.0

    ranks = new_group()
    on_all(ranks, hurry)
    expected = on_all(ranks, digest, 300_000)
    # Each of the two rounds carries 400 kB.
    for index, passes in enumerate((0, 30, 200_000, 600_000)):
        epoch = link(ranks)
        on_all(ranks[index % 3 :][:1], inject, (index + 1) % 3, passes, fault)
        assert on_all(ranks, digest, 300_000) == expected
        assert on_all(ranks, digest, 300_000) == expected
        assert link(ranks) > epoch
    assert wait_until(lambda: pending_exchanges() == 0)


@pytest.mark.parametrize("fault", ["reset", "black hole"])
def test_a_leader_whose_acknowledgement_is_lost_may_leave(new_group: Any, fault: str) -> None:
    def last_barrier() -> None:
        col.barrier()
        col.destroy_collective_group()

    ranks = new_group([0, 1])
    on_all(ranks, col.barrier)
    on_all(ranks[:1], inject, 1, BARRIER_BYTES, fault)
    assert on_all(ranks, last_barrier) == [None, None]
    assert wait_until(lambda: pending_exchanges() == 0)


def test_a_late_rank_costs_no_link_and_leaves_no_deposit(new_group: Any) -> None:
    ranks = new_group([0, 1, 2])
    keeper = get_rendezvous()
    early = [actor.call.remote(ones, 100_000) for actor in ranks[:2]]
    wait_until(lambda: pending_exchanges() == 2)
    assert zray.get([*early, ranks[2].call.remote(ones, 100_000)]) == [(3, 3)] * 3
    wait_until(lambda: pending_exchanges() == 0)
    assert on_all(ranks, state) == [(Phase.LINKED, 0)] * 3
    del keeper


def test_mismatched_calls_change_no_array_and_keep_the_links(new_group: Any) -> None:
    def differs(odd: int, operation: str, count: int) -> tuple[str, bool]:
        rank = col.get_rank()
        array = np.full(3 if rank == odd else count, rank)
        with pytest.raises(ValueError, match="all ranks call the same") as raised:
            getattr(col, operation)(array)
        return str(raised.value), (array == rank).all()

    ranks = new_group()
    for odd in (1, 3):
        for operation in ("allreduce", "broadcast"):
            for text, is_unchanged in on_all(ranks, differs, odd, operation, 200_000):
                assert f"rank {odd} calls {operation}" in text
                assert is_unchanged
    assert on_all(ranks, ones, 5) == [(SIZE, SIZE)] * SIZE
    assert link(ranks) == 0


def test_two_leaders_that_both_send_get_a_mismatch(new_group: Any) -> None:
    ranks = new_group([0, 1])
    found = on_all(ranks, lambda: col.send(np.ones(3), 1 - col.get_rank()))
    assert all(isinstance(each, ValueError) for each in found)


def failure(count: int) -> tuple[int, str, bool]:
    """Allreduce until that fails. Return the rank, the text, and whether the array is unchanged."""
    while True:
        array = np.ones(count, "f4")
        try:
            col.allreduce(array)
        except CollectiveError as error:
            return error.rank, str(error), bool((array == 1).all())


def test_a_leader_that_dies_in_an_operation_is_named_and_no_array_changes(new_group: Any) -> None:
    ranks = new_group()
    on_all(ranks[:1], inject, 1, 600_000, "kill")
    found = on_all(ranks, failure, 300_000)
    for rank, text, is_unchanged in found[1:]:
        assert (rank, is_unchanged) == (0, True)
        assert "rank 0 has died" in text


def test_a_timeout_names_the_late_ranks_also_to_themselves(new_group: Any) -> None:
    ranks = new_group([0, 1, 2])
    on_all(ranks, col.barrier)
    on_all(ranks, set_timeout, 0.2)
    ((rank, text, _is_unchanged),) = on_all(ranks[:1], failure, 3)
    assert rank == 1
    assert "within 0.2 s, nor did rank 2" in text
    # The sockets of the late ranks hold a complete message of rank 0.
    for error in on_all(ranks[1:], ones, 3):
        assert isinstance(error, CollectiveError)
        assert "rank 1 did not come" in str(error)


def test_a_rank_that_stops_between_its_peers_gets_the_blame(new_group: Any) -> None:
    def barriers() -> None:
        while True:
            col.barrier()

    ranks = new_group([0, 1, 2])
    pid = zray.get(ranks[2].pid.remote())
    on_all(ranks, col.barrier)
    # Rank 0 finishes the round, and then waits for rank 1 too, which lacks the message of rank 2.
    on_all(ranks, set_timeout, 2.0)
    on_all(ranks[2:], inject, 1, 0, "stop")
    refs = [actor.call.remote(barriers) for actor in ranks]
    try:
        assert [ref.exception().rank for ref in refs[:2]] == [2, 2]
    finally:
        os.kill(pid, signal.SIGKILL)


def test_large_arrays_between_plain_nodes_take_the_object_stores(new_group: Any) -> None:
    def rounds_of(count: int) -> tuple[int, list[Any]]:
        inter_node._PLAIN_BYTES = 100_000
        inter_node._LINKED_PIECE_BYTES = 10_000
        before = bridge()._rounds._number
        col.allreduce(np.ones(count))
        return bridge()._rounds._number - before, each_operation(count)

    def other(count: int) -> tuple[int, list[Any]]:
        col.allreduce(np.ones(count))
        return 0, each_operation(count)

    def differs() -> None:
        col.allreduce(np.ones(3 if col.get_rank() == 1 else 50_000))

    ranks = new_group([*PLAIN_NODES, PLAIN_NODES[0]])
    leaders = on_all(ranks, lambda: rounds_of(50_000) if bridge()._rounds else other(50_000))
    assert [rounds for rounds, _results in leaders] == [1, 1, 0]
    check_operations([results for _rounds, results in leaders], 50_000)
    assert all(isinstance(each, ValueError) for each in on_all(ranks, differs))
    assert {phase for phase, _epoch in filter(None, on_all(ranks, state))} == {Phase.LINKED}


def test_a_node_without_links_keeps_the_group_on_the_actor(new_group: Any) -> None:
    ranks = new_group([0, 1, UNLINKED_NODE], is_linked=False)
    assert on_all(ranks, state) == [None] * 3
    check_operations(on_all(ranks, each_operation, 20_000), 20_000)


@pytest.mark.parametrize("is_refused", [False, True], ids=["unanswered", "refused"])
def test_operations_do_not_wait_for_a_dial(new_group: Any, is_refused: bool) -> None:
    def block() -> None:
        runtime = global_state.runtime()
        notify = runtime.sender.notify

        def without_dials(rpc: Any) -> None:
            if not isinstance(rpc, messages.OpenLink):
                notify(rpc)
            elif is_refused:
                runtime.direct_links._on_closed(messages.LinkClosed(b"", rpc.label))

        runtime.sender.notify = without_dials

    ranks = new_group([0, 1, 2], is_linked=False)
    on_all(ranks[1:2], block)
    check_operations(on_all(ranks, each_operation, 20_000), 20_000)
    ((phase, epoch),) = set(on_all(ranks, state))
    assert phase is not Phase.LINKED
    assert epoch > 0 or not is_refused


def test_a_driver_and_an_async_actor_get_links(nodes: Cluster) -> None:
    def work(rank: int) -> tuple[float, float]:
        col.init_collective_group(2, rank)
        try:
            link_up()
            return ones(100_000)
        finally:
            col.destroy_collective_group()

    @zray.remote(num_cpus=0, resources={"node1": 1})
    class Async:
        async def work(self) -> tuple[float, float]:
            return work(1)

    other = Async.remote()
    ref = other.work.remote()
    assert work(0) == zray.get(ref) == (2, 2)
    zray.kill(other)


def test_a_waiting_task_releases_its_cpu_and_can_be_cancelled(nodes: Cluster) -> None:
    @zray.remote(num_cpus=1, resources={"node1": 1}, max_retries=0)
    def waiter() -> None:
        col.init_collective_group(2, 1, gloo_timeout=600_000)
        link_up()
        link_protocol.SILENCE_S = 1e3  # Otherwise a call to the actor could release the CPU.
        try:
            col.barrier()
        finally:
            link_protocol.SILENCE_S = 0.5

    other = Rank.options(resources={"node0": 1}).remote()
    waiting = waiter.remote()
    zray.get([other.init.remote(0, 2), other.call.remote(link_up)])
    needs_cpu = zray.remote(num_cpus=1, resources={"node1": 1})(lambda: 7)
    assert zray.get(needs_cpu.remote(), timeout=30) == 7
    zray.cancel(waiting)
    with pytest.raises(TaskCancelledError):
        zray.get(waiting, timeout=30)
    (error,) = on_all([other], col.barrier)
    assert "rank 1 left barrier() with KeyboardInterrupt. To go on" in str(error)
    zray.kill(other)


def test_a_waiting_method_can_be_cancelled(new_group: Any, tmp_path: Path) -> None:
    def wait() -> None:
        link_protocol.SILENCE_S = 1e3  # Otherwise the cancellation would end the deposit.
        mesh = bridge()._rounds.mesh
        wait = mesh.wait
        mesh.wait = lambda *arguments: ((tmp_path / "waits").touch(), wait(*arguments))
        col.barrier()

    ranks = new_group([0, 1])
    waiting = ranks[1].call.remote(wait)
    wait_until((tmp_path / "waits").exists)
    zray.cancel(waiting)
    assert waiting.exception() is not None
    (error,) = on_all(ranks[:1], col.barrier)
    assert "rank 1 left barrier() with TaskCancelledError" in str(error)


def test_an_actor_with_a_journal_keeps_the_group_on_the_actor(nodes: Cluster) -> None:
    journaled = Rank.options(resources={"node0": 1}, max_restarts=1, recovery="state").remote()
    ranks = [journaled, Rank.options(resources={"node1": 1}).remote()]
    join(ranks)
    assert on_all(ranks, state) == [None] * 2


@pytest.mark.parametrize("is_linked", [True, False], ids=["linked", "while dialing"])
def test_a_destroyed_group_leaves_no_link(new_group: Any, is_linked: bool) -> None:
    def record() -> None:
        links = global_state.runtime().direct_links
        adopt = links._adopt
        links.endpoints = []

        def recording(message: Any) -> Any:
            adopted = adopt(message)
            if message.label:
                links.endpoints.append(adopted[0])
            return adopted

        links._adopt = recording

    def leave() -> None:
        col.barrier()
        col.destroy_collective_group()

    def leftovers() -> tuple[int, int]:
        links = global_state.runtime().direct_links
        return len(links.expected), sum(each.socket.fileno() >= 0 for each in links.endpoints)

    def open_links() -> int:
        statuses = ask("cluster_status")["status_of"].values()
        return sum(each["cluster"]["direct_links"]["open"] for each in statuses)

    ranks = new_group([0, 1, 2], is_linked=False)
    on_all(ranks, record)
    if is_linked:
        link(ranks)
    on_all(ranks, leave)
    wait_until(lambda: on_all(ranks, leftovers) == [(0, 0)] * 3)
    wait_until(lambda: open_links() == 0)


MIXED_PROGRAM = """
import sys
import numpy as np
import zray
import zray.util.collective as col

@zray.remote(num_cpus=0)
def total(rank):
    col.init_collective_group(3, rank)
    array = np.ones(100_000)
    for _ in range(5):
        col.allreduce(array)
    col.destroy_collective_group()
    return float(array.min())

zray.init(sys.argv[1])
refs = [total.options(resources={f"node{rank}": 1}).remote(rank) for rank in range(3)]
assert zray.get(refs) == [3.0**5] * 3
"""


def test_ranks_of_the_last_release_share_a_group_with_new_ones(place: Any, tmp_path: Path) -> None:
    old = last_release.install(tmp_path / "old")
    new = Path(sys.executable).parent
    env = {name: value for name, value in place.env.items() if name != "PYTHONPATH"}

    def run(*command: Any) -> bytes:
        options = {"env": env, "cwd": place.folder, "timeout": 90, "stdout": subprocess.PIPE}
        return subprocess.run(command, check=True, **options).stdout

    def start(programs: Path, node: int, *arguments: str) -> str:
        sizes = ("--num-cpus", "1", "--object-store-memory", "100MiB")
        own = ("--resources", json.dumps({f"node{node}": 1}), "--dir", place.folder / str(node))
        started = run(programs / "zray-node", "start", "--json", *sizes, *own, *arguments)
        return json.loads(started)["address"]

    try:
        head = start(old, 0, "--head", "--port", "0")
        start(new, 1, "--join", head)
        start(new, 2, "--join", head)
        run(old / "python", "-c", MIXED_PROGRAM, place.folder / "0")
    finally:
        for node in (2, 1, 0):
            run(new / "zray-node", "stop", "--force", "--dir", place.folder / str(node))
