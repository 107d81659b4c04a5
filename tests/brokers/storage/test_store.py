"""Tests the limits on keys, table names and values in the store interface."""

import pytest

from zray.brokers.storage.memory_store import MemoryStore
from zray.brokers.storage.store import Delete, Put
from zray.brokers.storage.write_batch import WriteBatch
from zray.errors import GcsError


@pytest.mark.parametrize("make", [Delete, lambda table, key: Put(table, key, b"")])
def test_a_key_has_1_to_500_bytes(make):
    make("kv", b"k" * 500)
    with pytest.raises(GcsError, match=r"501 bytes.*hash"):
        make("kv", b"k" * 501)
    with pytest.raises(GcsError, match="0 bytes"):
        make("kv", b"")


def test_internal_table_names_are_rejected():
    with pytest.raises(GcsError, match="underscore"):
        Put("_meta", b"revision", b"")


@pytest.mark.reaches("KV_VALUE_BYTES_MAX", 10)
def test_the_size_of_a_value_is_bounded():
    Put("kv", b"k", bytes(10))
    with pytest.raises(GcsError, match="object store"):
        Put("kv", b"k", bytes(11))


@pytest.mark.reaches("brokers.storage.store.CHANGES_MAX", 2)
def test_the_changes_of_a_long_command_get_several_revisions():
    batch = WriteBatch(MemoryStore())
    batch.write([Put("kv", bytes([number]), b"") for number in range(5)])
    assert [change.revision for change in batch.changes] == [1, 1, 2, 2, 3]
