"""Tries each walker of values with each type in the table of containers."""

import builtins
import inspect
import threading
from collections import deque
from collections.abc import Collection, Mapping
from types import SimpleNamespace

import msgpack
import pytest

from zray import dag
from zray.actors.lifecycle.init_rerun import _Loader
from zray.actors.methods import references, resources
from zray.actors.recovery import step_changes, step_objects, step_parts, step_values
from zray.actors.recovery.checksums import ChecksummedValues, ReplayedValues, checksum_of
from zray.actors.recovery.value_types import is_value
from zray.client import code_holders
from zray.errors import SerializationError
from zray.gateway.values import ResultEncoder
from zray.journal import constructor_arguments
from zray.protocol import version
from zray.protocol.packing import packb
from zray.serialization import blob
from zray.serialization.containers import CONTAINERS, IMMUTABLE, MAPPINGS, SETS, values_in
from zray.serialization.content_hash import ContentHasher
from zray.serialization.inspect import culprits
from zray.serialization.plain_values import encode_for_gateway
from zray.serialization.safe_codec import NotData, encode_data
from zray.serialization.snapshots import Snapshot

each_kind = pytest.mark.parametrize("kind", CONTAINERS)
STORED = {
    dict: (4626723216333267971, 1585698231, 773577353),
    frozendict: (7706283042106487856, 1, 0),
    list: (14295716036785085033, 637866942, 773577353),
    tuple: (17797692522967840499, 637866942, 773577353),
    deque: (18338175662956910746, 637866942, 773577353),
    set: (16344856018663704317, 229820451, 0),
    frozenset: (16456781674085890046, 229820451, 0),
}
"""The content hash, the checksum and the key that release 0.6.0 computes for holding(kind, "x")."""


class Part:
    """A mutable object that a set can hold."""

    def __init__(self):
        self.items = []


def holding(kind, member):
    return kind(a=member) if kind in MAPPINGS else kind([member])


def test_the_table_has_every_built_in_container():
    classes = {each for each in vars(builtins).values() if isinstance(each, type)}
    found = {each for each in classes if issubclass(each, Collection)}
    assert found - {str, bytes, bytearray, memoryview, range} == {*CONTAINERS} - {deque}
    assert {each for each in found if issubclass(each, Mapping)} == {*MAPPINGS}


@each_kind
def test_the_stored_hashes_are_those_of_release_0_6(kind):
    value = holding(kind, "x")
    found = ContentHasher(id).hash(value), checksum_of(value), step_values.key_of(value)
    assert found == STORED[kind]
    assert ContentHasher(id).hash(holding(kind, "y")) != found[0]


def checksummed(cls, *results):
    values = cls(SimpleNamespace(load_arguments=None, make_error=None), lambda *_: b"")
    for each in results:
        values.make_outcome(each, b"", 0)
    return values


@each_kind
@pytest.mark.parametrize("cluster_version", [7, 8])
def test_a_replay_compares_the_members_of_a_result(kind, cluster_version, monkeypatch):
    monkeypatch.setattr(version, "_cluster_version", cluster_version)
    digest = checksummed(ChecksummedValues, 1, holding(kind, "x"), 2).digest
    monkeypatch.setattr(version, "_cluster_version", 8)
    assert checksummed(ReplayedValues, 1, holding(kind, "x"), 2).take_match(digest)
    assert not checksummed(ReplayedValues, 1, holding(kind, "x"), 3).take_match(digest)
    is_skipped = kind is frozendict and cluster_version == 7
    assert checksummed(ReplayedValues, 1, holding(kind, "y"), 2).take_match(digest) == is_skipped


@each_kind
@pytest.mark.parametrize("is_deep", [False, True])
def test_a_step_cannot_change_a_member_unnoticed(kind, is_deep):
    state = SimpleNamespace(held=holding(kind, part := Part()))
    watch = step_changes.ChangeWatch(state, (), lambda: state.held, is_deep=is_deep)
    assert not watch.changed()
    part.items.append(1)
    assert watch.changed() == "self.held"


@each_kind
def test_the_searches_of_steps_find_a_member(kind):
    value = holding(kind, part := Part())
    search = step_parts.Search({id(part): part}, {"": None, "held": value})
    assert len(search.link_to(part)[0].hops) == 1
    assert step_parts._is_immutable(holding(kind, "x")) == (kind in IMMUTABLE)
    assert not step_parts._is_immutable(value)
    parts = [each for _path, each in step_objects._first_parts(value, None)]
    assert (part in parts) == (kind not in SETS)  # A member of a set has no path.


@each_kind
def test_a_resume_compares_the_members_of_an_argument(kind):
    signature = inspect.signature(lambda settings: None)
    one, same, other = (
        constructor_arguments.summarize(signature, [holding(kind, each)], {}) for each in (1, 1, 2)
    )
    assert not constructor_arguments.differences(one, same)
    assert constructor_arguments.differences(one, other)
    uncompared = packb({"settings": (None, False)})  # Release 0.6 has stored this for an object.
    assert not constructor_arguments.differences(uncompared, one)


@each_kind
def test_the_searches_for_resources_find_a_member(kind):
    value = holding(kind, thread := threading.Thread())
    assert resources.is_resource(value)
    assert resources.members_of(value) == [thread]
    queue = resources.QUEUES[0]()
    assert queue in references._globals_in(1, holding(kind, queue))
    assert not references._globals_in(0, holding(kind, queue))
    assert thread in code_holders._referents(value, kind)


@pytest.mark.parametrize("kind", [dict, frozendict, list, tuple])
def test_an_upgrade_moves_saved_data_into_the_member_that_a_task_holds(kind):
    instance, held = Part(), []
    saved = {"items": holding(kind, [1])}
    vars(instance).update(saved)
    _Loader(instance, {id(held): held}).load(saved, {"items": holding(kind, held)})
    assert held == [1]
    assert [*map(id, values_in(instance.items))] == [id(held)]


@each_kind
def test_an_error_names_the_member_that_cannot_be_pickled(kind):
    expected = "value['a']" if kind in MAPPINGS else "value[0]"
    assert culprits(holding(kind, threading.Lock()), "value") == [expected]


@each_kind
def test_a_snapshot_notices_a_change_of_a_member(kind):
    def member():
        pass

    snapshot = Snapshot()
    snapshot.add(holding(kind, member))
    assert snapshot.is_unchanged()
    member.__defaults__ = (1,)
    assert not snapshot.is_unchanged()


@each_kind
def test_a_container_is_data(kind):
    value = holding(kind, 1)
    assert is_value(value) == (kind in IMMUTABLE)


@each_kind
def test_the_codecs_of_plain_data_take_every_container_but_a_deque(kind):
    value = holding(kind, 1)
    result = blob.decode(blob.to_bytes(encode_for_gateway(value)))
    if kind is deque:
        assert type(result) is NotData
        with pytest.raises(SerializationError, match="deque"):
            encode_data(value)
        return
    decoded = blob.decode(encode_data(value))
    assert (type(decoded), decoded) == (dict if kind in MAPPINGS else kind, value)
    for each in (value, result):
        (packed,) = ResultEncoder().frames(each)
        assert msgpack.unpackb(packed) == ({"a": 1} if kind in MAPPINGS else [1])


@pytest.mark.parametrize("kind", [dict, frozendict, list, tuple])
def test_a_graph_replaces_a_node_inside_an_argument(kind):
    node = dag.InputNode()
    resolved = dag._resolve(holding(kind, node), {id(node): 5})
    assert (type(resolved), resolved) == (kind, holding(kind, 5))
