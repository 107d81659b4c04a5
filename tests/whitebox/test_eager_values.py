"""Tests the medium arguments and results that cross the network in their messages."""

import builtins
import contextlib
import os

import numpy as np
import pytest

import zray
from tests.leases import DEFAULT_LEASE_S
from tests.multinode.objects import asked, at, await_nothing_left, received
from tests.waiting import wait_until
from zray.brokers.objects.inline_transfer import INLINE_TRANSFER_BYTES_MAX
from zray.protocol.limits import EAGER_ARGUMENTS_BYTES_MAX, EAGER_TASK_BYTES_MAX
from zray.testing import Cluster

SIZE = 100_000


@pytest.fixture(scope="module")
def nodes(own_nodes):
    with Cluster(lease_s=DEFAULT_LEASE_S) as made:
        for name in ("first", "second"):
            made.add_node(num_cpus=1, resources={name: 8})
        with zray.init(made.address):
            yield made
            await_nothing_left(made)


@contextlib.contextmanager
def no_transfers(cluster):
    before = [received(node) for node in cluster.nodes]
    yield
    assert [received(node) for node in cluster.nodes] == before


def frame(value, size=SIZE):
    return np.full(size, value, np.uint8)


def is_eager(ref):
    zray.wait([ref], fetch_local=False)
    return len(ref.client.results[ref.key]) >= SIZE


@zray.remote
def increment(array):
    array += 1
    return array


@zray.remote
def first_of(refs):
    return int(zray.get(refs[0])[0])


@zray.remote(num_cpus=0)
class Camera:
    def echo(self, value, *_after):
        return value

    async def echo_later(self, value):
        return value

    def film(self, count):
        for value in range(count):
            yield frame(value)


@zray.remote(num_cpus=0)
class Adder:
    def __init__(self):
        self.total = 0

    def add(self, array):
        self.total += int(array[-1])
        return frame(self.total, len(array))

    def pid(self):
        return os.getpid()


@pytest.mark.parametrize("size", [10_000, SIZE, 4 << 20])
def test_values_that_are_read_need_no_objects_and_stay_isolated(nodes, size):
    camera, task = at(Camera, "second").remote(), at(increment, "second")
    calls = [(camera.echo.remote, 0), (camera.echo_later.remote, 0)]
    if size <= EAGER_TASK_BYTES_MAX:
        calls.append((task.remote, 1))
    for call, added in calls:
        zray.get(call(frame(0, size)))
        with no_transfers(nodes):
            for value in range(5):
                ref = call(array := frame(value, size))
                array[:] = 99
                zray.get(ref)[:] = 98
                assert (zray.get(ref) == value + added).all()


def test_one_message_carries_small_and_medium_values_of_any_type(nodes):
    camera = at(Camera, "second").remote()
    values = [1, "x" * SIZE, b"y" * SIZE, None, list(range(SIZE // 2))] * 10
    zray.get(camera.echo.remote(frame(0)))
    with no_transfers(nodes):
        assert zray.get([camera.echo.remote(value) for value in values]) == values


def test_the_items_of_a_generator_become_eager(nodes):
    camera = at(Camera, "second").remote()
    assert [zray.get(ref)[0] for ref in camera.film.remote(5)] == [*range(5)]
    with no_transfers(nodes):
        assert [zray.get(ref)[0] for ref in camera.film.remote(50)] == [*range(50)]


def test_an_eager_result_is_passed_on_as_an_object_and_later_results_stay(nodes):
    adder = at(Adder, "second").remote()
    zray.get(adder.add.remote(frame(1)))
    ref = adder.add.remote(frame(1))
    readers = [at(increment, name).remote(ref) for name in ("first", "second") * 2]
    assert is_eager(ref)
    nested = [at(first_of, name).remote([ref]) for name in ("first", "second")]
    assert [array[0] for array in zray.get(readers)] == [3] * 4
    assert zray.get(nested) == [2, 2]
    for _ in range(3):
        ref = adder.add.remote(ref)
        assert not is_eager(ref)
    assert zray.get(ref)[0] == 16


def test_a_worker_may_keep_a_reference_to_an_object_that_was_its_argument(nodes):
    @zray.remote(resources={"second": 1})
    def keep(_array, boxed):
        builtins.kept = zray.get(boxed[0])

    @zray.remote(resources={"second": 1})
    def give_back():
        return vars(builtins).pop("kept")

    def is_listed(object_id):
        return object_id in str(asked(nodes.nodes[0], "objects"))

    ref = at(Camera, "second").remote().echo.remote(frame(5))
    box = zray.put([ref])
    zray.get(keep.remote(ref, [box]))
    box_id = box.hex()
    assert is_listed(box_id)
    del ref, box
    wait_until(lambda: not is_listed(box_id), what="the release of the box")
    assert zray.get(zray.get(give_back.remote())[0])[0] == 5


def test_values_that_must_be_objects_are_pushed(nodes):
    def on_link(node):
        return asked(node, "status")["cluster"]["transfers"]["values_along_bytes"]

    size = 2 * INLINE_TRANSFER_BYTES_MAX  # A node that asked for it would use the transfer port.
    first, second = nodes.nodes
    before = on_link(second)
    assert (zray.get(at(increment, "second").remote(frame(1, size))) == 2).all()
    assert on_link(second) - before >= size
    adder = Adder.options(resources={"second": 1}, recovery="replay", max_restarts=1).remote()
    zray.get(adder.add.remote(frame(1, size)))
    before = on_link(first)
    assert (zray.get(adder.add.remote(frame(1, size))) == 2).all()
    assert on_link(first) - before >= size


def test_arguments_beyond_the_budget_are_objects(nodes):
    camera, other = at(Camera, "second").remote(), at(Camera, "second").remote()
    zray.get(camera.echo.remote(0))
    gate = zray.watch(other)
    refs = [camera.echo.remote(value, frame(0, 4_000_000), gate) for value in range(10)]
    before = received(nodes.nodes[1])
    zray.kill(other)
    assert zray.get(refs) == [*range(10)]
    stored = (received(nodes.nodes[1]) - before) // 4_000_000
    assert stored == 10 - EAGER_ARGUMENTS_BYTES_MAX // 4_000_000
    with no_transfers(nodes):
        zray.get(camera.echo.remote(0, frame(0, 4_000_000)))


def test_a_journaled_actor_replays_eager_arguments_and_shared_eager_results(nodes):
    camera = at(Camera, "second").remote()
    adder = Adder.options(resources={"second": 1}, recovery="replay", max_restarts=1).remote()
    pid, _ = zray.get([adder.pid.remote(), camera.echo.remote(frame(0))])
    ref = camera.echo.remote(frame(2))
    assert is_eager(ref)
    zray.get([adder.add.remote(frame(1)), adder.add.remote(ref)])
    del ref
    os.kill(pid, 9)
    assert zray.get(adder.add.remote(frame(4)), timeout=60)[0] == 7


@pytest.mark.parametrize("is_map", [False, True])
def test_get_fetches_stored_results_concurrently(nodes, monkeypatch, is_map):
    @zray.remote(resources={"second": 1}, num_returns=1 if is_map else 8)
    def make(value):
        return frame(value) if is_map else [*map(frame, range(8))]

    references, requested = zray.put(0).client.session.references, []
    on_located = references.on_located

    def count_requests(*reply):
        requested.append(len(references.locating))
        on_located(*reply)

    monkeypatch.setattr(references, "on_located", count_requests)
    arrays = zray.get(make.map(range(8)) if is_map else make.remote(0))
    assert [array[0] for array in arrays] == [*range(8)]
    assert requested[0] > 1


def test_arguments_that_each_checkpoint_of_their_caller_would_copy_are_objects(nodes):
    @zray.remote(num_cpus=0, resources={"first": 1}, recovery="state", max_restarts=1)
    class Caller:
        def call(self, adder):
            zray.get(adder.pid.remote())
            zray.get(adder.add.remote(frame(1)))

    adder = Adder.options(resources={"second": 1}, recovery="replay", max_restarts=1).remote()
    before = received(nodes.nodes[1])
    zray.get(Caller.remote().call.remote(adder))
    assert received(nodes.nodes[1]) - before >= SIZE
