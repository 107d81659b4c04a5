"""Tests that ids encode their node, and that the processes of a node have distinct ids."""

import os

import pytest

from zray.errors import UserError
from zray.protocol.ids import (
    RETURN_INDEX_MAX,
    external_process_id,
    node_id,
    node_of,
    number_of,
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
@pytest.mark.parametrize("width", [9, 13, 24, 40])
def test_the_items_of_a_generator_take_the_bits_that_its_task_number_leaves(width: int) -> None:
    last, ids = RETURN_INDEX_MAX + (1 << 58 - width), set[bytes]()
    for task in (1 << width - 1, (1 << width) - 1):
        for index in (RETURN_INDEX_MAX, RETURN_INDEX_MAX + 1, RETURN_INDEX_MAX + 2, last):
            ids.add(item := object_id(NODE, return_number(task, index)))
            assert number_of(item) == return_number(task, index)
            assert task_of(item) == object_id(NODE, task)
        with pytest.raises(UserError, match=f"item {last + 1} of a generator"):
            object_id(NODE, return_number(task, last + 1))
    assert len(ids) == 8
