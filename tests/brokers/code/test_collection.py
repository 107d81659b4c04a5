"""The index of the function table, the collector's decisions, and the search of objects."""

import asyncio
import os
import pickle
from types import SimpleNamespace

import numpy
import pytest

from tests.knobs import shrunk
from zray.brokers.code import schedule
from zray.brokers.code.objects import named_by_objects
from zray.brokers.gcs import commands
from zray.brokers.gcs.apply import function_commands
from zray.brokers.gcs.code_index import LAST_STAMP, IndexRow
from zray.brokers.gcs.standalone import read_function, run
from zray.brokers.storage.memory_store import MemoryStore
from zray.brokers.storage.store import Delete
from zray.brokers.storage.write_batch import write
from zray.protocol.code_ids import code_hash, with_dependencies
from zray.serialization import blob

LARGE = os.urandom(2 * commands.CHUNK_BYTES_MAX + 1)


def upload(store, code):
    run(store, function_commands(code_hash(code), code))
    return code_hash(code)


def index_of(store):
    rows = store.scan(commands.CODE_INDEX, after=LAST_STAMP).entries
    return {key: IndexRow.unpack(entry.value) for key, entry in rows}


def test_a_deletion_takes_every_chunk():
    store = MemoryStore()
    code_id = upload(store, LARGE)
    assert run(store, [commands.CodeDelete(code_id, index_of(store)[code_id].stamp)]) == [True]
    assert not store.scan("functions").entries
    assert not index_of(store)


@pytest.mark.parametrize("sent", [1, 2, 3])
def test_a_deletion_spares_code_whose_second_upload_has_begun(sent):
    store = MemoryStore()
    code_id = upload(store, LARGE)
    stamp, again = index_of(store)[code_id].stamp, function_commands(code_id, LARGE)
    run(store, [*again[:sent], commands.CodeDelete(code_id, stamp), *again[sent:]])
    assert read_function(store, code_id) == LARGE


def test_an_entry_keeps_those_that_it_names():
    store = MemoryStore()
    text, first, second, other = (upload(store, each) for each in (b"text", LARGE, b"end", b"x"))
    function, archive = upload(store, pickle.dumps(["f", text])), upload(store, first + second)
    assert schedule.unreachable(index_of(store), [function, archive]) == {other}
    assert schedule.unreachable(index_of(store), [archive]) == {other, function, text}


def test_entries_are_ordered_so_that_each_is_indexed_with_what_it_names():
    part, hook = LARGE, b"hook"
    archive = code_hash(part)
    options = [f"files:{'f' * 32}:gcs-{code_hash(archive).hex()}", code_hash(hook).hex()]
    cls = pickle.dumps(options)
    entries = {code_hash(each): each for each in (cls, archive, part, hook, b"unused")}
    store = MemoryStore()
    for code in with_dependencies([code_hash(cls)], entries.get).values():
        upload(store, code)
    assert len(index_of(store)) == 4
    assert not schedule.unreachable(index_of(store), [code_hash(cls)])


def test_the_code_of_an_earlier_release_is_indexed():
    store = MemoryStore()
    parts = upload(store, LARGE) + upload(store, b"end")
    upload(store, parts)
    expected = {key: (row.nbytes, row.names) for key, row in index_of(store).items()}
    write(store, [Delete(commands.CODE_INDEX, key) for key in (*expected, LAST_STAMP)])
    run(store, [commands.FunctionChunk(bytes(16), 1, b"of an unfinished upload")])
    after = b""
    while after is not None:
        (after,) = run(store, [commands.CodeIndex(after)])
    assert {key: (row.nbytes, row.names) for key, row in index_of(store).items()} == expected


def test_cycles_become_rare_while_nothing_changes_and_resume_with_an_upload():
    with shrunk({"brokers.code.schedule.POLL_S": 2.0, "brokers.code.schedule._PAUSE_S_MAX": 300.0}):
        timing, starts = schedule.Schedule(0.0), []
        for now in range(2000):
            if timing.is_due(b"2" if now >= 1000 else b"1", now):
                starts.append(now)
                timing.cycle_ended(now, marking_s=0.0, has_deleted=False)
    assert starts[:12] == [0, 2, 6, 14, 30, 62, 126, 254, 510, 810, 1000, 1002]


def test_little_garbage_is_collected_late():
    with shrunk({"brokers.code.schedule._WORTH_BYTES": 1 << 20}):
        timing, little = schedule.Schedule(0.0), [IndexRow(1, 100, [])]
        assert not timing.is_worth_search(little, 10.0)
        assert timing.is_worth_search([IndexRow(1, 1 << 20, [])], 10.0)
        assert not timing.is_worth_search([], 100.0)
        assert timing.is_worth_search(little, 100.0)


def search(*stored):
    """Return the ids that the search finds in these objects, and the bytes that it reads."""
    reads = []

    async def read_part(entry, start, nbytes):
        reads.append(entry.data[start : start + nbytes])
        return reads[-1]

    entries = (SimpleNamespace(outcome=None, nbytes=len(each), data=each) for each in stored)
    directory = SimpleNamespace(entries=dict(enumerate(entries)))
    store = SimpleNamespace(directory=directory, read_part=read_part)
    return asyncio.run(named_by_objects(store, asyncio)), sum(map(len, reads))


def blob_of(value):
    return b"".join(blob.encode(value).to_parts())


def test_the_search_finds_an_id_across_its_steps_and_skips_arrays():
    code_id = os.urandom(16)
    with shrunk({"brokers.code.objects._STEP_BYTES": 64}):
        for padding in range(70):
            assert code_id in search(blob_of(["x" * padding, code_id]))[0]
        named, nbytes = search(blob_of([numpy.ones(100_000), code_id]))
    assert code_id in named
    assert nbytes < 2000


def test_the_search_reads_all_blobs_of_a_slab():
    code_id = os.urandom(16)
    assert code_id in search(blob_of([numpy.ones(10_000)]) + blob_of([code_id]) + bytes(1000))[0]
