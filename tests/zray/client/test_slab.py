"""Tests how a slab is filled, pinned and freed."""

from unittest.mock import Mock

import pytest

from tests.memory_runtime import STORE_BYTES, MemoryRuntime
from zray.errors import ObjectStoreFullError
from zray.protocol.limits import RELEASE_DELAY_S, SLAB_PART_BYTES_MAX
from zray.serialization import blob

CAPACITY = STORE_BYTES // 64


@pytest.fixture
def runtime():
    return MemoryRuntime()


def write(runtime, value=bytes(40_001)):
    return runtime.slab.write(blob.encode_plain(value))


def pinned(runtime):
    runtime.session.references.collect()
    return set(runtime.session.references.views)


def test_parts_are_aligned_and_do_not_overlap(runtime):
    values = [bytes([index]) * (40_001 + index) for index in range(60)]
    parts = [write(runtime, value)[0] for value in values]
    assert [runtime.fetch(*part[:2], part=part) for part in parts] == values
    assert {part.start % blob.ALIGNMENT_BYTES for part in parts} == {0}
    assert max(part.start + part.nbytes for part in parts) <= CAPACITY
    assert len({part.object_id for part in parts}) == 3


def test_only_the_open_slab_is_pinned(runtime):
    holders = [write(runtime)[1] for _ in range(60)]
    assert pinned(runtime) == {holders[-1].key}
    assert all(runtime.session.references.is_shared(holder.key) for holder in holders)


def test_a_large_value_does_not_open_a_slab(runtime):
    assert write(runtime, bytes(SLAB_PART_BYTES_MAX)) is None
    assert not runtime.memory


@pytest.mark.parametrize("reserve", [lambda _: None, Mock(side_effect=ObjectStoreFullError(""))])
def test_a_full_store_leaves_the_value_to_the_caller(runtime, reserve):
    runtime.objects.reserve = reserve
    assert write(runtime) is None


def test_an_idle_slab_is_freed_after_its_last_call(runtime):
    _part, holder = write(runtime)
    key = holder.key
    for period in (1, 2, 3):
        runtime.slab.close_if_unused(period * RELEASE_DELAY_S)
    assert pinned(runtime) == {key}
    assert write(runtime)[1].key == key, "a pending call keeps the slab open"
    del holder
    runtime.slab.close_if_unused(4 * RELEASE_DELAY_S)
    assert pinned(runtime) == {key}, "the slab was used since the last check"
    runtime.slab.close_if_unused(5 * RELEASE_DELAY_S)
    assert not pinned(runtime)
    assert key not in runtime.results
    assert write(runtime)[1].key != key
