"""Tests values that are inlined in location replies between nodes."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from tests.brokers.objects.test_store import MB, OTHER, OWN, READER, Memory
from zray.brokers.objects.inline_transfer import InlineTransfer
from zray.brokers.objects.types import Pull
from zray.protocol.attempts import attempt_id
from zray.protocol.ids import object_id, process_id
from zray.protocol.peer_messages import Location, Push


def along(memory: Memory) -> InlineTransfer:
    members: Any = {OTHER: SimpleNamespace(link=b"link")}
    members = SimpleNamespace(
        get=members.get, is_congested=lambda _link: False, send=lambda *_message: None
    )
    return InlineTransfer(OWN, members, directory=memory.directory, store=memory.store)


def test_a_value_is_inlined_for_a_node_that_wants_it_and_completes_the_pull(
    tmp_path: Path,
) -> None:
    memory = Memory(tmp_path)
    here = along(memory)
    identity = memory.copy(1)
    entry = memory.directory.entries[identity]
    assert memory.store.segment.fill(entry.offset, MB, b"v" * MB)
    row = Location(identity, None, MB, [OWN])
    assert here.value_for_reply(OTHER, [row]) == (), "the caller requested only the location"
    entry.locations[OTHER] = None
    assert here.value_for_reply(OTHER, [Location(b"", b"small", -1, []), row]) == (b"v" * MB,)

    wanted = object_id(process_id(OTHER, b"made"), 2)
    memory.directory.add_refs(READER, [wanted])
    memory.directory.locate(READER, [wanted])
    memory.directory.on_locate_reply(wanted, None, MB, [OTHER])
    pull = Pull(wanted, MB, (OTHER,), 0)
    assert not here.take(pull), "no value has arrived"
    here.set_received(wanted, b"short")
    assert not here.take(pull), "a value of another length must be pulled"
    here.set_received(wanted, b"w" * MB)
    assert here.take(pull)
    assert here.take(pull), "the value has arrived and needs no pull"
    offset = memory.directory.entries[wanted].offset
    assert memory.store.segment.read_copy(offset, MB) == b"w" * MB
    memory.store.close()


def test_an_inlined_value_is_discarded_if_the_store_is_full(tmp_path: Path) -> None:
    memory = Memory(tmp_path)
    here = along(memory)
    for number in range(4):
        memory.copy(number)
    wanted = object_id(process_id(OTHER, b"made"), 9)
    memory.directory.add_refs(READER, [wanted])
    memory.directory.locate(READER, [wanted])
    memory.directory.on_locate_reply(wanted, None, MB, [OTHER])
    here.set_received(wanted, b"w" * MB)
    assert not here.take(Pull(wanted, MB, (OTHER,), 0))
    assert not memory.store.waiting
    memory.store.close()


def test_the_node_that_stores_an_owned_object_gets_only_one_value_request(tmp_path: Path) -> None:
    memory = Memory(tmp_path)
    here = along(memory)
    made = Pull(object_id(READER, 1), MB, (OTHER,), 0)
    assert not here.request(made, []), "the node with the copy is unreachable"
    assert not here.request(Pull(made.object, 2 * MB, (OTHER,), 0), [OTHER]), (
        "the object is too large to inline"
    )
    assert not here.request(Pull(memory.copy(1), MB, (OTHER,), 0), [OTHER]), (
        "the request goes to the owner node"
    )
    assert here.request(made, [OTHER])
    assert here.request(made, [OTHER])
    assert here.take_request(OWN, made.object) is None, "the request went to another node"
    assert here.take_request(OTHER, made.object) == made
    assert here.take_request(OTHER, made.object) is None
    assert here.request(made, [OTHER])
    assert here.cancel(made.object)
    assert here.take_request(OTHER, made.object) is None
    assert here.request(made, [OTHER])
    assert here.node_lost(OTHER) == [made]
    assert not here.cancel(made.object)
    memory.store.close()


@pytest.mark.parametrize("pushed", [1, 2])
def test_a_pushed_result_is_used_only_if_its_attempt_is_the_accepted_one(tmp_path, pushed):
    memory = Memory(tmp_path)
    here, wanted = along(memory), object_id(READER, 1)
    here.on_push(OTHER, Push(wanted, attempt_id(READER, pushed)), b"w" * MB, 0.0)
    memory.directory.on_stored_at(OTHER, wanted, MB, READER, (), attempt_id(READER, 2))
    memory.directory.locate(READER, [wanted])
    assert here.take(Pull(wanted, MB, (OTHER,), 0)) == (pushed == 2)
    memory.store.close()


@pytest.mark.parametrize("attempt", [b"", attempt_id(READER, 1)])
def test_only_the_owner_node_can_locate_a_pushed_value_that_has_an_attempt(attempt):
    directory = Mock()
    inline = InlineTransfer(OWN, Mock(), directory=directory, store=Mock())
    inline.on_push(OTHER, Push(b"result", attempt), bytes(100_000), 0.0)
    assert inline.locate_pushed(b"result") == directory.on_locate_reply.called == (not attempt)


@pytest.mark.reaches("brokers.objects.inline_transfer._PUSHED_BYTES_MAX", 150_000)
def test_a_pushed_value_that_does_not_fit_is_not_cached() -> None:
    inline = InlineTransfer(OWN, Mock(), directory=Mock(), store=Mock())
    for name in (b"first", b"second"):
        inline.on_push(OTHER, Push(name), bytes(100_000), 0.0)
    assert list(inline.pushed) == [b"first"]
