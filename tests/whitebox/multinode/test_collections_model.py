"""Compares the stored collections of real shards with list and dict, through all kinds of fault."""

import json
import os
import shutil

import psutil
import pytest

import zray
from tests.knobs import shrunk
from tests.multinode.test_revival import kill
from tests.multinode.test_voters import start
from tests.property.durable_model import files_of, write_files
from tests.tiers import sweep
from tests.waiting import wait_until
from tests.whitebox.multinode.collections_model import (
    KEYS,
    Model,
    PlainShelf,
    die_at_deletion,
    get,
    pid_of,
    rows_of_shard,
)
from zray.actors.keyed import database
from zray.cli.state_files import read_directory
from zray.cli.state_salvage import salvage
from zray.errors import DurabilityError
from zray.serialization.routing_keys import pack_key

pytestmark = [pytest.mark.model, pytest.mark.no_retry, pytest.mark.timeout(300)]

FAULTS = ("restart", "sigkill", "crash_in_call", "crash_in_deletion", "upgrade")
NAMES = ("log", "queue", "users", "index")
PAGE = os.sysconf("SC_PAGE_SIZE")


@pytest.fixture
def model(request, tmp_path):
    made = Model(getattr(request, "param", 0), tmp_path)
    yield made
    print(dict(made.counts))


@pytest.fixture
def node(own_nodes, no_leaks):
    with zray.init("local", num_cpus=1):
        yield


@pytest.fixture
def small_slices():
    """Each slice of a deletion is a replicated commit, so the tiny ones would take minutes."""
    with shrunk({"actors.keyed.deletions._SLICE_ROWS": 64}):
        yield


def close(model, directory):
    model.shelves.close()
    wait_until(lambda: not any(each.is_running for each in read_directory(str(directory)).actors))


@pytest.mark.reaches("actors.keyed.activations._ACTIVE_BYTES_MAX", 100_000)
@pytest.mark.parametrize("model", sweep(range(12), in_ci=1), indirect=True)
def test_keys_agree_with_the_oracle_through_faults_of_their_shard(node, model, tmp_path):
    for _ in range(2):
        model.open(durable=tmp_path / "data")
        model.play(300, FAULTS * 2)
        model.check_rows()
        close(model, tmp_path / "data")


@pytest.mark.parametrize("model", sweep(range(100, 104), in_ci=1), indirect=True)
def test_keys_agree_with_the_oracle_through_a_failover_and_a_restore(small_slices, place, model):
    def join(name):
        return start(place, name, "--join", head["address"], "--resources", '{"fit": 1}')

    options = {"durable": True, "survives": "node", "resources": {"fit": 1}}
    head, backup = start(place, "head", "--head"), str(place.folder / "backup")
    nodes = [join("one"), join("two")]
    with zray.init(head["directory"]):
        model.open(**options)
        model.play(60)
        shard = psutil.Process(model.probe(pid_of))
        (victim,) = (each for each in nodes if shard in place.processes(each["directory"]))
        nodes.remove(victim)
        model.during_calls(lambda: kill(place, victim))
        shutil.rmtree(victim["directory"])
        model.play(40)
        model.check(model.send(KEYS[0], ["self.queue = List(range(5000))"]))
        model.delete(KEYS[0])  # The backup may get a part of this deletion.
        done = place.run("gcs", "backup", backup, "--json", "--dir", head["directory"])
        assert json.loads(done.stdout)["omitted"] == [], done.stderr
        saved = model.snapshot()
        model.play(10)
    kill(place, head, *nodes)
    model.oracle, model.answers = saved
    head = start(place, "new", "--head", "--restore", backup)
    join("three")
    with zray.init(head["directory"]):
        model.open(**options)
        model.check_all()
        model.play(40)
        model.check_rows()


def test_expired_answers_leave_no_rows_although_their_deletion_crashes(node, model, tmp_path):
    model.open(durable=tmp_path / "data", request_ttl=0.2)
    pid = model.probe(die_at_deletion, database.ANSWER, 150)
    run = model.shelves["a"].run
    get([run.options(request_id=f"r{each}").remote("1") for each in range(300)])
    wait_until(lambda: model.probe(pid_of) != pid, what="the crash")
    wait_until(lambda: model.probe(rows_of_shard)[1:] == [set(), set()], what="the deletion")
    model.shelves.close()


# -- Salvage -------------------------------------------------------------------------------------


def damaged(data, row, value, how):
    """Return a file with damage at the latest copy of a row, and perhaps at its older copies."""
    data, places, at = bytearray(data), [], -1
    while (at := data.find(row, at + 1)) >= 0:
        start = at + len(row) + database.ROW_HEADER_BYTES
        if data[start : start + len(value)] == value:
            places.append(at)
    assert places
    for at in places:
        page = at - at % PAGE
        if how == "value":
            data[at + len(row) + database.ROW_HEADER_BYTES] ^= 1
        elif how == "key":
            data[at + 3] ^= 2
        elif how == "page":
            data[page : page + PAGE] = bytes(PAGE)
        else:  # The header of the page counts only its first row.
            data[page + 12 : page + 14] = (18).to_bytes(2, "little")
    return bytes(data)


def check_salvaged(model, report):
    named = {*report.lost_keys, *report.older_keys, *report.keys_with_lost_items}
    text = "\n".join(report.lost)
    for key in KEYS:
        shelf = model.shelves[key]
        try:
            found = get(shelf.peek.remote("self"))
        except DurabilityError:
            found = None
        is_named = repr(key) in named or f"<row {database.slot_of(pack_key(key)).hex()}>" in named
        if found == PlainShelf(key).peek("self") and not is_named:
            assert key not in model.oracle or "starts without state" in text, (key, report)
        else:
            assert found == model.expected(key) or is_named, (key, report)
        model.counts["wrong keys"] += found != model.expected(key)
    repeats = [
        model.shelves[key].run.options(request_id=request).remote(*sources)
        for (key, request), (sources, _expected) in model.answers.items()
    ]
    for ref, (_sources, expected) in zip(repeats, model.answers.values(), strict=True):
        try:
            has_run = get(ref) != expected
        except DurabilityError:
            has_run = True
        assert not has_run or "runs again" in text, report
        model.counts["lost answers"] += has_run
    for key in KEYS:  # This is the advice of the error.
        sources = "self.held = None", *(f"self.{each}.clear()" for each in NAMES), "[*self.users]"
        assert get(model.shelves[key].run.remote(*sources))[1][-1] == []


@pytest.mark.parametrize("model", sweep(range(200, 210), in_ci=1), indirect=True)
def test_a_salvage_names_each_key_with_a_wrong_item(node, model, tmp_path):
    old, rng = tmp_path / "data", model.rng
    model.open(durable=old)
    for _ in range(3):
        model.play(40)
        for key in KEYS:
            model.check(model.send(key, ["self.users.update((n, [n]) for n in range(40))"]))
        model.check_rows()
        model.evict()
    close(model, old)
    whole, (path,) = files_of(old), old.glob("*.keys")
    rows = [each for each in database.read_rows(str(path)) if len(each[1]) < 1000]
    cases = [(database.ITEM, how) for how in ("value", "key", "page", "header")]
    cases += [(database.ANSWER, "value"), (database.ANSWER, "page"), (database.STATE, "page")]
    for number, (kind, how) in enumerate(cases):
        row, value = rng.choice([each for each in rows if each[0].startswith(kind)] or rows)
        write_files(old, whole | {path.name: damaged(whole[path.name], row, value, how)})
        (report,) = salvage(read_directory(str(old)), str(tmp_path / f"new{number}"), []).actors
        if (kind, how) == (database.ITEM, "value"):
            assert 1 <= len(report.keys_with_lost_items) <= 2, report
            assert not report.lost_keys
        model.open(durable=tmp_path / f"new{number}")
        check_salvaged(model, report)
        close(model, tmp_path / f"new{number}")
    assert model.counts["wrong keys"]
    assert model.counts["lost answers"]
