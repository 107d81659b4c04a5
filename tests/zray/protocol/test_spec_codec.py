"""Tests the codec between an actor's typed records and the map in which they are stored."""

import re
import tarfile
from pathlib import Path

import msgpack
import pytest

from tests.wire import creation, received
from zray.options.table import ActorOptions
from zray.protocol import messages
from zray.protocol.codec import convert
from zray.protocol.journal_records import JournalRecord
from zray.protocol.rows import ActorStart
from zray.protocol.runtime_env import ScriptModules
from zray.protocol.specs import (
    ActorSpec,
    CodeChange,
    DurableSpec,
    HandleSpec,
    Lifecycle,
    MethodSpec,
    RestartSpec,
    UpgradeSpec,
    decode_actor,
    encode_actor,
    encode_handle,
)

ACTOR = b"a" * 16
METHODS = {"add": [1, 3, "io", "amount", 2.5]}
MODULES = ["/folder", "identity", "digest", 5.0, 2]
UPGRADE = [b"class", "New", METHODS, b"request", MODULES, True, 9.0]
STORED = {
    **{"class": "C", "isolation": "shared", "recovery": "state", "async": True, "concurrency": 7},
    **{"methods": METHODS, "pending": 5, "durable": ["/d", "space", "n", "token", ""]},
    **{"data_only": True, "name": "n", "namespace": "space", "detached": True, "restarts": 4},
    **{"resources": {"CPU": 1}, "placement": {"CPU": 2}, "env": {"A": "b"}, "learns": ["CPU"]},
    **{"where": ["SPREAD", b"", False, {}], "restart_policy": [3, 60.0, 0.5, 2.0, b"classes"]},
    **{"groups": {"io": 2}, "has_max_concurrency": True, "writable": True, "checkpoint_every": 8},
    **{"survives": "node", "script_modules": MODULES, "keeps_references": True, "pins": [ACTOR]},
    **{"address": ["space", "name", ACTOR.hex(), "revivable"], "ends_with_id": True},
    **{"creator": ACTOR, "load_failures": 1, "reloads": 2, "is_revived": True, "generation": 6},
    **{"code_change": ["key", "replay", UPGRADE, 1, "why", True, b"state"], "has_journal": True},
    "init_summary": b"\x80",
}
"""A map in which every key has another value than its default."""


def plain(value):
    return msgpack.unpackb(msgpack.packb(value))


def maps_of_release(release):
    """Find the specs in a release's manifests, backups and GCS logs, without zray's readers."""
    path = Path(__file__).parents[2] / "multinode" / f"release_{release}.tar.xz"
    with tarfile.open(path, "r|xz") as archive:
        for member in archive:
            if member.name.endswith((".journal.manifest", ".backup", ".log")):
                data = archive.extractfile(member).read()
                # These are the first keys of the maps, after a header of either length.
                first_key = rb"(\xde..|[\x80-\x8f])(\xa5class|\xa4name|\xa8recovery)"
                for match in re.finditer(first_key, data, re.DOTALL):
                    unpacker = msgpack.Unpacker()
                    unpacker.feed(data[match.start() : match.start() + 20_000])
                    if "isolation" in (stored := unpacker.unpack()):
                        yield stored


@pytest.mark.mandatory
@pytest.mark.slow
@pytest.mark.parametrize("release", ["0_2", "0_3", "0_4"])
def test_the_maps_of_a_release_survive_a_round_trip(release):
    maps = list(maps_of_release(release))
    assert {"env" in each for each in maps} == {True, False}, "both kinds of map are found"
    for stored in maps:
        if "env" in stored:
            again = plain(encode_actor(*decode_actor(stored)))
        else:
            again = plain(encode_handle(convert(stored, HandleSpec)))
        if release == "0_2" and "durable" in stored:
            stored["durable"].append(None)  # The row has gained a field.
        assert again == stored


def test_each_key_has_a_typed_field_and_is_stored_again():
    spec, lifecycle = decode_actor(STORED)
    assert (spec.class_name, spec.is_async, spec.max_concurrency) == ("C", True, 7)
    assert (spec.max_pending_calls, spec.max_restarts, spec.env_vars) == (5, 4, {"A": "b"})
    assert (spec.concurrency_groups, spec.auto_resources) == ({"io": 2}, ["CPU"])
    assert (lifecycle.load_failures, lifecycle.reloads, lifecycle.generation) == (1, 2, 6)
    upgrade = lifecycle.code_change.upgrade
    records = [spec.methods["add"], spec.durable, spec.restart_policy, spec.script_modules]
    assert [*map(type, records)] == [MethodSpec, DurableSpec, RestartSpec, ScriptModules]
    records = [lifecycle.code_change, upgrade, upgrade.methods["add"]]
    assert [*map(type, records)] == [CodeChange, UpgradeSpec, MethodSpec]
    assert not spec.unknown
    assert len(STORED) == len(ActorSpec.__struct_fields__) - 1 + len(Lifecycle.__struct_fields__)
    assert plain(encode_actor(spec, lifecycle)) == STORED


def test_a_new_actor_has_the_keys_that_release_0_3_gave_it():
    spec = ActorOptions.parse({}).spec("C", {}, is_async=False, namespace="n", env_vars={})
    assert set(encode_actor(spec, Lifecycle())) == {
        *("class", "methods", "async", "name", "namespace", "detached", "env", "where", "learns"),
        *("resources", "placement", "isolation", "recovery", "survives", "checkpoint_every"),
        *("restarts", "concurrency", "groups", "pending", "writable"),
    }
    start = ActorStart(ACTOR, 0, b"class", spec, b"", (b"", ""))
    assert received(messages.StartActor([start])).actors == [start]


def test_unknown_keys_survive_an_upgrade_the_catalog_and_the_start_of_a_worker():
    later = {"later": [1, {"a": b"b"}], "unset": None, "unknown": 0, "class_name": "D"}
    spec, lifecycle = decode_actor(STORED | later)
    assert (spec.class_name, spec.unknown) == ("C", later)
    spec = lifecycle.code_change.upgrade.applied_to(spec)
    record = JournalRecord(ACTOR, 6, b"", "live", (), b"class", spec, lifecycle, {})
    packed = JournalRecord.unpack(record.pack()).updated({"class_id": b"new"}).pack()
    assert msgpack.unpackb(packed)[7] == STORED | later | {"class": "New"}
    start = ActorStart(ACTOR, 0, b"class", spec, b"", (b"", ""), lifecycle)
    assert received(messages.StartActor([start])).actors == [start]


@pytest.mark.parametrize(
    "wrong",
    [
        {"methods": {"add": [1]}},
        {"pending": "5"},
        {"groups": None},
        {"durable": ["/d"]},
        {"restart_policy": [3, -1.0, 0.5, 2.0, b""]},
        {"reloads": -1},
        {"code_change": ["key", "new", [b"class"]]},
        {"where": ["PACK", b"", False, {}]},
    ],
    ids=str,
)
def test_a_message_with_a_malformed_value_is_refused(wrong):
    creation(ACTOR, b"class", STORED)
    with pytest.raises(ValueError, match=r"\$"):
        creation(ACTOR, b"class", STORED | wrong)


def test_a_message_without_a_required_key_is_refused():
    lacking = {key: value for key, value in STORED.items() if key != "env"}
    with pytest.raises(ValueError, match="lacks the key 'env'"):
        creation(ACTOR, b"class", lacking)
