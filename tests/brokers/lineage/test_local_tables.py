"""Tests a node's local tables and KV store across full disks, shutdown and restart."""

import time
from pathlib import Path

import msgpack
import pytest

from tests.knobs import shrunk
from zray.brokers.lineage.job_logs import FlushedRange
from zray.brokers.lineage.local_tables import _LOGGED_FAILURES_MAX, LocalTables
from zray.brokers.storage.store import Delete
from zray.brokers.storage.write_batch import write
from zray.errors import GcsError, GcsUnavailableError, RemoteProtocolError
from zray.protocol import outcome
from zray.protocol.code_ids import code_hash
from zray.protocol.rows import Batch
from zray.protocol.specs import ActorSpec

NODE, DRIVER, ACTOR = b"the-node", b"a-driver", b"a-driver-actor-1"
DETAILS = {"namespace": "", "entrypoint": "main.py"}


def opened(folder: Path, *, durable: bool = True) -> LocalTables:
    return LocalTables(str(folder), node=NODE, durable=durable, resources={"CPU": 10_000})


@pytest.mark.reaches("brokers.lineage.local_tables._LOGGED_FAILURES_MAX")
def test_a_failed_lineage_flush_is_retried_and_does_not_stop_the_node(
    tmp_path, monkeypatch, caplog
):
    catalog = opened(tmp_path)
    failing = [True]
    flush = catalog.lineage.flush

    def full() -> list[FlushedRange]:
        if failing[0]:
            raise GcsError("no space left on device")
        return flush()

    monkeypatch.setattr(catalog.lineage, "flush", full)
    for _ in range(3 * _LOGGED_FAILURES_MAX):
        catalog.flush(time.time())
    assert catalog.statistics()["write_failures"] == 3 * _LOGGED_FAILURES_MAX
    told = caplog.text
    assert told.count("no space left on device") == _LOGGED_FAILURES_MAX, (
        "the number of log lines is bounded"
    )
    failing[0] = False
    catalog.flush(time.time())
    assert catalog.statistics()["write_failures"] == 3 * _LOGGED_FAILURES_MAX
    catalog.close(time.time())


def test_a_failed_lineage_append_does_not_fail_the_submission(tmp_path, monkeypatch):
    catalog = opened(tmp_path)

    def full(_job: str, _records: list[bytes]) -> None:
        raise GcsError("no space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(catalog.lineage, "append", full)
        catalog.tasks_submitted(DRIVER.hex(), DRIVER, [Batch(1, 1, 1, 0, 1, 0, 1)], [b"arguments"])
    assert catalog.statistics()["write_failures"] == 1
    catalog.tasks_submitted(DRIVER.hex(), DRIVER, [Batch(1, 2, 1, 0, 1, 0, 1)], [b"arguments"])
    assert catalog.statistics()["ledger_records"] == 1
    catalog.close(time.time())


@pytest.mark.parametrize("is_alone", [True, False])
def test_large_arguments_are_recorded_only_if_reconstruction_is_possible(tmp_path, is_alone):
    catalog, job, row = opened(tmp_path), DRIVER.hex(), [1, 1, 2, 0, 2, 0, 1]
    payload = msgpack.packb([b"\x80" + bytes(2000) + b".", outcome.with_refs([ACTOR], b"\x80.")])
    position = catalog.tasks_submitted(job, DRIVER, [Batch(*row)], [payload], is_alone=is_alone)
    kept = ["took", DRIVER, row, [[1, [ACTOR]]]] if is_alone else ["tasks", DRIVER, row, payload]
    assert msgpack.unpackb(catalog.read_lineage_record(job, position)) == kept
    catalog.close(time.time())


@pytest.mark.parametrize("durable", [True, False])
def test_non_durable_tables_are_not_written_at_close(tmp_path, durable, monkeypatch):
    catalog = opened(tmp_path, durable=durable)
    catalog.job_started(DRIVER, 1, DETAILS, time.time())
    catalog.actor_created(ACTOR, b"class", DRIVER.hex(), ActorSpec(detached=True))
    written: list[int] = []
    write = catalog.write
    monkeypatch.setattr(catalog, "write", lambda: (written.append(1), write()))
    catalog.close(time.time())
    assert bool(written) is durable
    if durable:
        again = opened(tmp_path)
        (record,) = again.actors()
        assert record.actor_id == ACTOR
        again.close(time.time())


@pytest.fixture
def small_groups():
    with shrunk({"brokers.lineage.local_tables._DEAD_IDS_PER_GROUP": 2}):
        yield


@pytest.mark.reaches("brokers.lineage.local_tables._DEAD_ACTORS_MAX", 3)
@pytest.mark.usefixtures("small_groups")
def test_only_the_latest_dead_actors_are_kept_even_across_a_restart(tmp_path):
    def lives(catalog: LocalTables, numbers: range) -> list[int]:
        for number in numbers:
            name = f"named {number}" if number % 2 else None
            catalog.actor_created(bytes([number]), b"", "00", ActorSpec(name=name, detached=True))
            catalog.write()
            catalog.actor_died(bytes([number]))
        catalog.write()
        return sorted(record.actor_id[0] for record in catalog.actors())

    catalog = opened(tmp_path)
    assert lives(catalog, range(9)) == [6, 7, 8]
    catalog.close(time.time())
    catalog = opened(tmp_path)
    assert lives(catalog, range(9, 11)) == [8, 9, 10]
    catalog.close(time.time())


# ------------------------------------------------------------------------------------- key-value


@pytest.fixture
def kv(tmp_path):
    catalog = opened(tmp_path)
    yield lambda op, *arguments: catalog.kv(op, list(arguments))
    catalog.close(time.time())


def test_put_reports_whether_the_key_is_new_and_overwrites_only_on_request(kv):
    assert kv("put", "", b"key", b"1", True)
    assert not kv("put", "", b"key", b"2", False)
    assert kv("get", "", b"key") == b"1"
    assert not kv("put", "", b"key", b"3", True)
    assert kv("get", "", b"key") == b"3"
    assert kv("exists", "", b"key")
    assert kv("delete", "", b"key")
    assert not kv("delete", "", b"key")
    assert not kv("exists", "", b"key")
    assert kv("get", "", b"key") is None
    with pytest.raises(RemoteProtocolError, match="'drop'"):
        kv("drop", "", b"key")


def test_namespaces_are_isolated(kv):
    kv("put", "a", b"bc", b"1", True)
    kv("put", "ab", b"c", b"2", True)
    assert kv("get", "a", b"bc") == b"1"
    assert kv("get", "a", b"c") is None
    assert kv("keys", "ab", b"") == [b"c"]
    with pytest.raises(GcsError, match="zero"):
        kv("put", "a\0b", b"key", b"", True)


@pytest.mark.reaches("brokers.gcs.apply.REPLY_BYTES_MAX", 1)
def test_keys_are_listed_by_prefix_in_order(kv):
    for key in (b"b", b"a2", b"a1", b"\0", b""):
        kv("put", "", key, b"", True)
    assert kv("keys", "", b"") == [b"", b"\0", b"a1", b"a2", b"b"]
    assert kv("keys", "", b"a") == [b"a1", b"a2"]


def test_an_empty_key_and_value_are_valid(kv):
    assert kv("put", "", b"", b"", True)
    assert kv("get", "", b"") == b""


def test_a_malformed_field_is_rejected_by_name_as_in_the_gcs(kv):
    with pytest.raises(RemoteProtocolError, match="'value'"):
        kv("put", "", b"key", "text", True)
    with pytest.raises(RemoteProtocolError, match="malformed fields"):
        kv("get", "")
    assert kv("keys", "", b"") == []


@pytest.mark.reaches("brokers.storage.store.KEY_BYTES_MAX")
def test_an_oversized_key_is_rejected_with_the_limit(kv):
    kv("put", "", b"k" * 499, b"", True)
    with pytest.raises(GcsError, match="500 bytes"):
        kv("put", "", b"k" * 500, b"", True)


def test_only_user_kv_writes_fail_while_the_disk_is_full(tmp_path, monkeypatch):
    catalog = opened(tmp_path)
    code = b"code"
    with monkeypatch.context() as patch:

        def full(_changes: object) -> None:
            raise GcsUnavailableError("the disk is full")

        patch.setattr(catalog.store.store, "commit", full)
        with pytest.raises(GcsUnavailableError):
            catalog.kv("put", ["", b"key", b"1", True])
        assert catalog.kv("get", ["", b"key"]) is None
        catalog.store_function(code_hash(code), code)
        assert catalog.function(code_hash(code)) == code
        assert catalog.actor_created(ACTOR, b"", "00", ActorSpec(name="a", detached=True)) is None
        assert (
            catalog.actor_created(b"other", b"", "00", ActorSpec(name="a", detached=True)) == ACTOR
        )
        assert catalog.actor_named("a", "") == ACTOR
        assert catalog.statistics()["unwritten_keys"] == 5
    assert catalog.kv("put", ["", b"key", b"1", True])
    catalog.close(time.time())
    again = opened(tmp_path)
    assert again.function(code_hash(code)) == code
    assert [(record.actor_id, record.state) for record in again.actors()] == [(ACTOR, "dead")]
    again.close(time.time())


def test_a_name_is_freed_if_its_actor_record_was_lost_to_corruption(tmp_path):
    catalog = opened(tmp_path)
    catalog.actor_created(ACTOR, b"", "00", ActorSpec(name="a", detached=True))
    write(catalog.store, [Delete("actors", ACTOR)])
    catalog.close(time.time())
    again = opened(tmp_path)
    assert again.actor_created(b"other", b"", "00", ActorSpec(name="a", detached=True)) is None
    again.close(time.time())


def test_only_a_job_with_much_lineage_loses_it_to_the_reserve_of_the_disk(tmp_path, monkeypatch):
    tables = LocalTables(
        str(tmp_path), node=bytes(8), durable=False, resources={}, lineage_bytes_max=1 << 30
    )
    with monkeypatch.context() as patch:
        patch.setattr("zray.brokers.lineage.job_logs.disk_space", lambda _path: (400, 1000))
        assert [tables.reappend_lineage("aa", bytes(600_000)) for _ in range(3)] == [0, -1, -1]
        assert tables.reappend_lineage("bb", b"small") == 0
    assert (tables.reappend_lineage("aa", b"later"), tables.write_failures) == (1, 2)
    tables.close(0.0)
