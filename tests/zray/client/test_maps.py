"""Tests that each task of a map gets what f.remote(item) would give it."""

import numpy as np
import pytest

from tests.memory_runtime import MemoryRuntime
from zray import refs
from zray.client.maps import MapEncoder, MapResults
from zray.protocol.limits import BATCH_BYTES_MAX, BATCH_TASKS_MAX, MAP_CHUNK_TASKS
from zray.serialization import blob
from zray.session.batches import MODE_CALLS, MODE_MAP


@pytest.fixture
def runtime(monkeypatch):
    made = MemoryRuntime()
    monkeypatch.setattr(refs, "_current", lambda: made)
    return made


def encode(runtime, items, *, spread=False):
    encoder = MapEncoder(runtime, runtime.slab, spread=spread)
    (encoder.add_sequence if isinstance(items, list | range) else encoder.add_iterable)(items)
    return encoder.chunks


def shapes(chunks):
    return [(chunk.mode, chunk.items or len(chunk.calls)) for chunk in chunks]


def received(runtime, chunks):
    """Load the items as the task runner does."""
    values, items = runtime.values, []
    for chunk in chunks:
        packed = [record.pack() for record, _ref_args in chunk.calls]
        if chunk.mode == MODE_CALLS:
            items += [values.load_arguments(each)[0][0] for each in packed]
        else:
            items += values.load_items(packed[0])
    return items


def test_immutable_items_are_pickled_together(runtime):
    items = [1, "a", None, (2.5, (b"x", 1j)), range(3), np.float32(1)]
    chunks = encode(runtime, items)
    assert shapes(chunks) == [(MODE_MAP, 6)]
    assert received(runtime, chunks) == items
    chunks = encode(runtime, range(MAP_CHUNK_TASKS + 1))
    assert shapes(chunks) == [(MODE_MAP, MAP_CHUNK_TASKS), (MODE_MAP, 1)]


@pytest.mark.parametrize("size", [1, 20_000], ids=["small", "large"])
@pytest.mark.parametrize("make", [lambda size: [0.5] * size, np.zeros], ids=["list", "array"])
def test_items_share_no_mutable_part_at_the_worker(runtime, make, size):
    shared = make(size)
    items = received(runtime, encode(runtime, [(index, (shared,)) for index in range(30)]))
    assert [index for index, _parts in items] == list(range(30))
    for _index, (part,) in items:
        part[0] += 1
    assert {part[0] for _index, (part,) in items} == {shared[0] + 1}


@pytest.mark.parametrize("container", [list, iter])
def test_a_large_shared_buffer_is_not_copied_for_each_item(runtime, container):
    shared = np.ones(200_000)
    chunks = encode(runtime, container([(index, shared) for index in range(30)]))
    assert sum(map(len, runtime.memory.values())) < 3 * shared.nbytes
    assert [part.sum() for _index, part in received(runtime, chunks)] == [200_000] * 30


@pytest.mark.parametrize("size", [1, 3000, 90_000], ids=["message", "slab", "object"])
def test_an_iterable_may_reuse_its_buffer(runtime, size):
    def fill():
        buffer = np.zeros(size)
        for index in range(5):
            buffer[:] = index
            yield buffer

    assert [item[-1] for item in received(runtime, encode(runtime, fill()))] == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("container", [list, iter])
def test_mixed_items_keep_their_order(runtime, container):
    items = [0, [1], 2, 3, [4], 5, 6, 7, 8, 9, {"a": 10}, 11]
    assert received(runtime, encode(runtime, container(items))) == items


def test_references_become_dependencies_of_their_own_items(runtime):
    ref, shared = runtime.ref(), bytearray(40_000)
    (chunk,) = encode(runtime, [(shared, 0)] * 5 + [(shared, ref)], spread=True)
    assert [ref_args for _record, ref_args in chunk.calls] == [{}] * 5 + [{ref.key: [1]}]
    assert any(kept is ref for kept in chunk.keepalive)


def test_batches_are_bounded_in_tasks_and_bytes(runtime):
    chunks = encode(runtime, [[index] for index in range(BATCH_TASKS_MAX + 1)])
    assert shapes(chunks) == [(MODE_CALLS, BATCH_TASKS_MAX), (MODE_CALLS, 1)]
    for chunk in encode(runtime, [np.zeros(500) for _ in range(200)]):
        assert sum(len(record.pack()) for record, _ in chunk.calls) < BATCH_BYTES_MAX + 8000


def test_an_empty_map_has_no_batch(runtime):
    assert encode(runtime, []) == encode(runtime, iter([])) == []


def test_results_are_split_whichever_list_was_read_last():
    results, lists = (
        MapResults(),
        [blob.encode_plain(each).inband for each in ([1, "a"], [None, 2.5])],
    )
    found = [blob.decode(results.item(each, index)) for index in (0, 1) for each in lists]
    assert found == [1, None, "a", 2.5]


@pytest.mark.reaches("client.maps._BUFFERS_MAX", 2)
def test_items_may_share_more_buffers_than_are_remembered(runtime):
    arrays = [np.full(20_000, index) for index in range(3)]
    order = [0, 0, 1, 1, 2, 2, 0, 1, 2]
    chunks = encode(runtime, [[arrays[index]] for index in order])
    assert [array[-1] for (array,) in received(runtime, chunks)] == order
