"""The tests of tests/cluster/test_argument_kinds.py that need zray's internals."""

import pytest

import zray
from tests.cluster.test_argument_kinds import MANY, PART_BYTES
from zray.client import global_state

pytestmark = [
    pytest.mark.node(object_store_memory=512 << 20),
    pytest.mark.usefixtures("memory_comes_back"),
]


@zray.remote
def joined(left, right):
    return left + right


def test_bytes_and_strings_of_many_tasks_share_a_slab(node, monkeypatch):
    slab = global_state.runtime().slab
    written, write = [], slab.write
    monkeypatch.setattr(slab, "write", lambda encoded: written.append(1) or write(encoded))
    values = [bytes([i % 256]) * PART_BYTES for i in range(MANY // 2)]
    values += [chr(65 + i % 26) * PART_BYTES for i in range(MANY // 2)]
    assert zray.get([joined.remote(value, value[:1]) for value in values]) == [
        value + value[:1] for value in values
    ]
    assert len(written) > MANY // 2
