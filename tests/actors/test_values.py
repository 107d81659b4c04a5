"""Arguments in shared memory: how often the node is asked for them, and when they are let go.

What    fetch() against a node that grants each ADD_REF; what evict_pins() gives back.
Never   maps memory: a value is a tuple with its object's id, as arguments are.
"""

from __future__ import annotations

import pickle
import threading
from types import SimpleNamespace
from typing import Any, cast

import pytest

from tests.actors.fakes import FakeRuntime
from tests.argument_records import record, stored_call
from zray.actors import values as values_module
from zray.actors.values import ValueIO
from zray.actors.work_queue import LoadedTaskClass, TaskRange
from zray.client.core_worker import CoreWorker
from zray.protocol import frames, messages, outcome
from zray.protocol.ids import object_id
from zray.protocol.packing import packb
from zray.serialization import blob

OWNER = b"a-driver"
PLACE = outcome.stored(0, 1000)
CALLS = [pickle.dumps((number,), 5) for number in range(20)]
SLAB = memoryview(b"".join(CALLS))


class NodeThatGrants(FakeRuntime):
    """Its HOLDs are granted, and counted."""

    def __init__(self) -> None:
        super().__init__()
        self.results = self.session.results
        self.garbage = self.session.references.garbage
        self.asked: list[list[bytes]] = []
        self.locate: Any = lambda _keys, _purpose: None
        self.await_keys: Any = None
        value = lambda key, *_known, **_how: (key,)  # noqa: E731 - two names for one answer
        self.objects = SimpleNamespace(
            value=value,
            value_cached=value,
            cached_views={},
            read_part=lambda _key, _known, begin, nbytes, **_how: blob.decode(
                SLAB[begin:][:nbytes]
            ),
        )

    def request(self, kind: int, identities: list[bytes], _now: bool) -> list[tuple[bytes, bytes]]:
        assert kind == messages.ADD_REF
        self.asked.append(identities)
        return [(each, PLACE) for each in identities]

    def held(self) -> set[Any]:
        """Return the objects that the node counts for this process, after what was dropped."""
        self.session.references.collect()
        return set(self.session.references.units)


@pytest.fixture
def runtime() -> NodeThatGrants:
    return NodeThatGrants()


@pytest.fixture
def values(runtime: NodeThatGrants) -> ValueIO:
    made = ValueIO(cast(CoreWorker, runtime))
    made.pin_thread = threading.get_ident()
    return made


def ids(count: int) -> list[bytes]:
    return [object_id(OWNER, number) for number in range(1, count + 1)]


def test_what_comes_again_is_asked_for_twice_at_most(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    (weights,) = ids(1)
    for _ in range(100):
        assert values.fetch(weights, PLACE) == (weights,)
    assert len(runtime.asked) <= 2
    assert runtime.held() == {weights}


def test_it_is_let_go_when_the_calls_use_others_or_end(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    old, new = ids(2)
    for identity in (old, old, old, new, new, new):
        values.fetch(identity, PLACE)
    values.evict_pins()
    values.fetch(new, PLACE)
    values.evict_pins()
    assert runtime.held() == {new}
    values.evict_pins(idle=True)
    assert not runtime.held()


def test_what_has_left_memory_is_brought_back_for_the_next_call(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    """Results are sent first: whoever has to make room for it may wait for them."""
    (weights,) = ids(1)
    for _ in range(3):
        values.fetch(weights, PLACE)
    steps: list[str] = []
    values.before_fetch = lambda: steps.append("sent")
    runtime.results[weights] = outcome.REMOTE_OUTCOME
    runtime.locate = lambda _keys, _purpose: steps.append("asked")
    runtime.await_keys = lambda *_: runtime.results.update({weights: PLACE})
    assert values.fetch(weights, PLACE) == (weights,)
    assert steps == ["asked", "sent"]


def test_what_a_call_alone_uses_is_let_go_with_it(runtime: NodeThatGrants, values: ValueIO) -> None:
    for identity in ids(5):
        values.fetch(identity, PLACE)
    assert not runtime.held()


def test_another_thread_keeps_nothing_for_later(runtime: NodeThatGrants, values: ValueIO) -> None:
    (weights,) = ids(1)

    def use() -> None:
        for _ in range(5):
            values.fetch(weights, PLACE)

    thread = threading.Thread(target=use)
    thread.start()
    thread.join()
    assert not runtime.held()


def test_objects_of_the_next_calls_are_asked_for_at_once(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    identities = ids(10)
    calls = [stored_call(each, PLACE) for each in identities]
    left = list(calls)
    values.next_calls = lambda: left
    while left:
        values.load_arguments(left.pop(0))
    assert runtime.asked == [identities]
    assert not runtime.held()


def test_of_large_objects_of_the_next_calls_none_is_held(
    runtime: NodeThatGrants, values: ValueIO, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What is held can't be written to disk, and memory may be short."""
    monkeypatch.setattr(values_module, "_AHEAD_BYTES_MAX", 2500)
    identities = ids(10)
    values.next_calls = lambda: [stored_call(each, PLACE) for each in identities]
    values.fetch(object_id(OWNER, 99), PLACE)
    assert [len(each) for each in runtime.asked] == [3]
    assert len(runtime.held()) == 2
    values.release_ahead()
    assert not runtime.held()


def test_what_an_actor_has_asked_for_ahead_is_brought_and_goes_where_its_call_never_runs(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    first, cancelled, later, last = ids(4)
    brought: list[Any] = []
    runtime.locate = lambda keys, _purpose: brought.extend(keys)
    for running, behind in ((first, cancelled), (later, last)):
        values.next_calls = lambda each=behind: [stored_call(each, PLACE)]
        values.fetch(running, PLACE)
        assert runtime.held() == {behind}
    assert brought == [cancelled, last]
    values.release_ahead()
    assert not runtime.held()


def test_the_node_is_not_asked_for_what_a_caller_has_taken_holds_of(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    taken, cancelled = ids(2)
    values.accept_transfer([[taken, PLACE], [cancelled, PLACE]])
    values.accept_transfer([[taken, PLACE]])
    values.fetch(taken, PLACE)
    assert (runtime.asked, runtime.held()) == ([], {cancelled})
    values.release_ahead()
    assert not runtime.held()


def test_the_node_is_told_the_one_task_that_has_made_a_large_result_of_those_that_came_together(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    """It ran the first of them again for the result of any."""
    runtime.welcome = {"in_cluster": True}
    runtime.objects.write_result = lambda *_result: PLACE
    task_class = LoadedTaskClass([b"f", "f", {}, 1, 3, None, 0], 4)
    values.work = TaskRange(OWNER, task_class, 10, 3, 0, 3, 0, packb(CALLS[:3]), [], direct=True)
    values.make_outcome(bytes(100_000), OWNER, 12)
    (told,) = map(frames.unpack, runtime.session.outbox.calls)
    assert told[3:] == [object_id(OWNER, 12), 4, packb([CALLS[2]])]


def parts(identity: bytes) -> list[bytes]:
    """Return the arguments of calls that have them in one object."""
    size = len(CALLS[0])
    return [stored_call(identity, PLACE, number * size, size) for number in range(len(CALLS))]


def test_a_slab_is_pinned_after_its_second_call(runtime: NodeThatGrants, values: ValueIO) -> None:
    first, second = ids(2)
    for slab in (first, second):
        for number, call in enumerate(parts(slab)):
            assert values.load_arguments(call) == ((number,), {})
    assert runtime.asked == [[first], [second]]
    values.evict_pins()
    values.load_arguments(parts(second)[0])
    values.evict_pins()
    assert runtime.held() == {second}
    values.evict_pins(idle=True)
    assert not runtime.held()


def test_another_thread_reads_its_arguments_for_itself(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    (slab,) = ids(1)
    *calls, last = parts(slab)
    for call in calls:
        values.load_arguments(call)
    values.pin_thread = 0
    values.evict_pins(idle=True)
    assert values.load_arguments(last) == ((len(calls),), {})
    assert not runtime.held()


def test_what_a_ref_inside_of_arguments_is_of_stays_held_while_calls_have_it(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    references, (identity,) = runtime.session.references, ids(1)
    call = record(CALLS[0], nested=[identity]).pack()
    held = []
    for _ in range(4):
        references.restore(identity)  # As unpickling the ref does.
        assert values.load_arguments(call) == ((0,), {})
        runtime.garbage.append(identity)
        held.append(runtime.held())
    assert held == [set(), {identity}, {identity}, {identity}], "the first may be the last"
    said = [frames.unpack(each)[1] for each in runtime.session.outbox.calls]
    assert said == [messages.ADD_REF, messages.REMOVE_REF, messages.ADD_REF]
    values.evict_pins(idle=True)
    assert runtime.held() == set()


def with_weights(weights: bytes, *others: Any) -> bytes:
    return record(pickle.dumps((None, *others), 5), {0: (weights, PLACE)}).pack()


def test_calls_read_a_pinned_object_without_the_lock_or_the_node(
    runtime: NodeThatGrants, values: ValueIO, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = ids(2)
    for step in range(4):
        assert values.load_arguments(with_weights(old, step)) == (((old,), step), {})
    with monkeypatch.context() as patch:
        patch.setattr(runtime, "request", None)
        for step in range(3):
            values.evict_pins()
            assert values.load_arguments(with_weights(old, "x" * step)) == (
                ((old,), "x" * step),
                {},
            )
    for step in range(4):
        assert values.load_arguments(with_weights(new, step)) == (((new,), step), {})
    with monkeypatch.context() as patch:
        patch.setattr(runtime, "lock", None)
        assert values.load_arguments(with_weights(new, 4)) == (((new,), 4), {})
    values.evict_pins(idle=True)
    assert not runtime.held()
    assert values.load_arguments(with_weights(new, 5)) == (((new,), 5), {})
    assert runtime.asked[-1] == [new]


def test_such_an_object_is_brought_back_when_it_has_left_memory(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    (weights,) = ids(1)
    for step in range(4):
        values.load_arguments(with_weights(weights, step))
    assert runtime.session.references.unpin([weights]) == [weights]
    awaited = []
    runtime.await_keys = lambda keys, *_how: awaited.extend(keys)
    values.load_arguments(with_weights(weights, 4))
    assert awaited == [weights]
