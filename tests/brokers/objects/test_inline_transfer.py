"""Values that go to another node with the answer where they are: which, and where they end."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from tests.brokers.objects.test_store import MB, OTHER, OWN, READER, Memory
from zray.brokers.objects.inline_transfer import ValuesAlong
from zray.brokers.objects.types import Pull
from zray.protocol.ids import object_id, process_id


def along(memory: Memory) -> ValuesAlong:
    members: Any = {OTHER: SimpleNamespace(link=b"link")}
    members = SimpleNamespace(
        get=members.get, is_clogged=lambda _link: False, send=lambda *_message: None
    )
    return ValuesAlong(OWN, members, directory=memory.directory, store=memory.store)


def test_a_value_goes_to_who_wants_it_there_and_is_kept_where_it_is_waited_for(
    tmp_path: Path,
) -> None:
    memory = Memory(tmp_path)
    here = along(memory)
    identity = memory.copy(1)
    entry = memory.directory.entries[identity]
    assert memory.store.segment.fill(entry.offset, MB, b"v" * MB)
    row = [identity, None, MB, [OWN]]
    assert here.to_send(OTHER, [row]) == (), "it has asked for the place alone"
    entry.places[OTHER] = None
    assert here.to_send(OTHER, [[b"", b"small", -1, []], row]) == (b"v" * MB,)

    wanted = object_id(process_id(OTHER, b"made"), 2)
    memory.directory.hold(READER, [wanted])
    memory.directory.locate(READER, [wanted])
    memory.directory.found(wanted, None, MB, [OTHER])
    pull = Pull(wanted, MB, (OTHER,), 0)
    assert not here.take(pull), "nothing has come"
    here.came(wanted, b"short")
    assert not here.take(pull), "what has another length is asked for"
    here.came(wanted, b"w" * MB)
    assert here.take(pull)
    assert here.take(pull), "it is here, and need not be asked for"
    offset = memory.directory.entries[wanted].offset
    assert memory.store.segment.copied(offset, MB) == b"w" * MB
    memory.store.close()


def test_a_value_is_no_use_where_it_would_have_to_wait_for_memory(tmp_path: Path) -> None:
    memory = Memory(tmp_path)
    here = along(memory)
    for number in range(4):
        memory.copy(number)
    wanted = object_id(process_id(OTHER, b"made"), 9)
    memory.directory.hold(READER, [wanted])
    memory.directory.locate(READER, [wanted])
    memory.directory.found(wanted, None, MB, [OTHER])
    here.came(wanted, b"w" * MB)
    assert not here.take(Pull(wanted, MB, (OTHER,), 0))
    assert not memory.store.waiting
    memory.store.close()


def test_who_keeps_an_object_of_ours_is_asked_for_it_once(tmp_path: Path) -> None:
    memory = Memory(tmp_path)
    here = along(memory)
    made = Pull(object_id(READER, 1), MB, (OTHER,), 0)
    assert not here.ask(made, []), "who keeps it can't be reached"
    assert not here.ask(Pull(made.object, 2 * MB, (OTHER,), 0), [OTHER]), "it is large"
    assert not here.ask(Pull(memory.copy(1), MB, (OTHER,), 0), [OTHER]), "its home is asked"
    assert here.ask(made, [OTHER])
    assert here.ask(made, [OTHER])
    assert here.answered(OWN, made.object) is None, "another one was asked"
    assert here.answered(OTHER, made.object) == made
    assert here.answered(OTHER, made.object) is None
    assert here.ask(made, [OTHER])
    assert here.cancel(made.object)
    assert here.answered(OTHER, made.object) is None
    assert here.ask(made, [OTHER])
    assert here.node_lost(OTHER) == [made]
    assert not here.cancel(made.object)
    memory.store.close()
