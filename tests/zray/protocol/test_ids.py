"""Tests that ids encode their node, and that the processes of a node have distinct ids."""

from __future__ import annotations

import os

import pytest

from zray.errors import UserError
from zray.protocol.ids import (
    RETURN_INDEX_MAX,
    external_process_id,
    node_id,
    node_of,
    object_id,
    return_number,
    task_of,
    worker_id,
)

NODE = node_id(b"\x01\x02\x03\x04")


def test_every_id_encodes_its_node() -> None:
    worker, guest = worker_id(NODE, 7), external_process_id(NODE, b"abcd")
    for identity in (NODE, worker, guest, object_id(worker, 1), object_id(guest, 1 << 63)):
        assert node_of(identity) == NODE
    assert node_of(worker_id(node_id(b"\x01\x02\x03\x05"), 7)) != NODE


def test_worker_ids_are_distinct_and_differ_from_the_node_id() -> None:
    workers = {worker_id(NODE, count) for count in range(1, 100_001)}
    assert len(workers) == 100_000
    assert NODE not in workers


def test_a_random_guest_id_never_collides_with_a_worker_id() -> None:
    for random in (bytes(4), b"\0\0\0\1", b"\xff" * 4, os.urandom(4)):
        guest = external_process_id(NODE, random)
        assert len(guest) == 8
        assert guest >= worker_id(NODE, 1 << 31)


@pytest.mark.reaches("protocol.ids.RETURN_INDEX_MAX")
def test_an_item_beyond_the_width_of_the_return_index_raises_a_typed_error() -> None:
    last = object_id(NODE, return_number(5, RETURN_INDEX_MAX))
    assert task_of(last) == object_id(NODE, 5)
    with pytest.raises(UserError, match="item 16777216 of a generator"):
        object_id(NODE, return_number(5, RETURN_INDEX_MAX + 1))
