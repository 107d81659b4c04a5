"""Tests GCS commands that a node runs in-process, in order and in one atomic commit."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.knobs import shrunk
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.apply import function_commands
from zray.brokers.gcs.records import ActorRecord, NodeRecord
from zray.brokers.gcs.standalone import read, read_all, read_function, run
from zray.brokers.storage.lmdb_store import LmdbStore
from zray.brokers.storage.store import Delete
from zray.brokers.storage.write_batch import write
from zray.errors import GcsError
from zray.protocol.code_ids import code_hash


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    with LmdbStore(tmp_path / "gcs") as opened:
        yield opened


def registration(number: int, name: str = "", **fields: Any) -> tuple[str, tuple[Any, ...]]:
    record = {"actor_id": number.to_bytes(16, "big"), "class_id": b"c" * 16, "name": name}
    return gcs_commands.ActorRegister(record | fields)


def test_each_command_sees_the_effects_of_earlier_commands(store: LmdbStore) -> None:
    holder = (1).to_bytes(16, "big")
    asked = [registration(1, "a"), registration(2, "a"), registration(3), registration(4, "b")]
    assert run(store, asked) == [None, holder, None, None]
    assert [actor[-1] for actor, _entry in store.scan("actors").entries] == [1, 3, 4]
    assert read(store, gcs_commands.NameLookup("", "a")) == holder


def test_many_commands_are_one_commit(store: LmdbStore) -> None:
    before = store.statistics().commits
    run(store, [registration(number) for number in range(100)])
    assert store.statistics().commits == before + 1
    assert store.revision == 100


def test_one_rejected_command_aborts_the_whole_batch(store: LmdbStore) -> None:
    with pytest.raises(GcsError, match="register it first"):
        run(store, [registration(1, "a"), gcs_commands.ActorUpdate(bytes(16), {"state": "alive"})])
    assert store.revision == 0
    assert run(store, [registration(2, "a")]) == [None]


def test_the_caller_supplies_the_time_of_a_command(store: LmdbStore) -> None:
    run(store, [gcs_commands.Join(b"node----", {}, {}, {}, "here", 7, "node")], now=5.0)
    ((packed,), _after) = read(store, gcs_commands.NodeList(limit=10, after=b""))
    assert NodeRecord.unpack(packed).started_at == 5.0


@pytest.mark.reaches("brokers.gcs.apply.REPLY_BYTES_MAX", 1)
def test_read_all_reads_every_page(store: LmdbStore) -> None:
    run(store, [registration(number, state="alive") for number in range(1, 6)])
    found = read_all(store, gcs_commands.ActorList("alive", None))
    assert [ActorRecord.unpack(packed).actor_id[-1] for packed in found] == [1, 2, 3, 4, 5]
    assert read_all(store, gcs_commands.NameList(None)) == []


# ------------------------------------------------------------------------------------- functions


@pytest.mark.parametrize("size", [0, 1, 1023, 1024, 1025, 5000])
def test_code_of_any_length_round_trips(store: LmdbStore, size: int) -> None:
    code = bytes(index % 251 for index in range(size))
    name = code_hash(code)
    assert read_function(store, name) is None
    with shrunk({"brokers.gcs.commands.CHUNK_BYTES_MAX": 1024}):
        assert run(store, function_commands(name, code))[-1] is True
        assert read_function(store, name) == code


def test_code_is_stored_in_chunks_of_one_mebibyte(store: LmdbStore) -> None:
    code = bytes(2_500_000)
    run(store, function_commands(code_hash(code), code))
    sizes = [len(entry.value) for _, entry in store.scan("functions").entries]
    assert len(sizes) == 3
    assert max(sizes) <= (1 << 20) + 32
    assert store.scan("unfinished").entries == ()


def test_existing_code_is_not_written_again(store: LmdbStore) -> None:
    commands = function_commands(code_hash(b"code"), b"code")
    assert run(store, commands) == [True]
    stored = store.scan("functions").entries
    assert run(store, commands) == [False]
    assert store.scan("functions").entries == stored


def test_code_under_a_wrong_hash_is_refused(store: LmdbStore) -> None:
    with pytest.raises(GcsError, match="do not have the hash"):
        run(store, function_commands(code_hash(b"other"), b"code"))
    assert store.revision == 0


@pytest.mark.reaches("brokers.gcs.commands.CHUNK_BYTES_MAX", 10)
def test_a_missing_chunk_is_detected(store: LmdbStore) -> None:
    code = bytes(range(50))
    name = code_hash(code)
    run(store, function_commands(name, code))
    write(store, [Delete("functions", name + b"\0\2")])
    with pytest.raises(GcsError, match="has no chunk 2"):
        read_function(store, name)
    write(store, [Delete("functions", key) for key, _ in store.scan("functions", name).entries])
    run(store, function_commands(name, code))
    assert read_function(store, name) == code
