"""Tests when a worker pins, prefetches and releases arguments in shared memory."""

import pickle
import threading
from types import SimpleNamespace
from typing import Any, cast

import pytest

from tests.actors.fakes import FakeRuntime
from tests.argument_records import record, stored_call
from tests.wire import decode
from zray.actors.values import ValueIO
from zray.actors.work_queue import LoadedTaskClass, TaskRange
from zray.client.core_worker import CoreWorker
from zray.protocol import messages, outcome
from zray.protocol.ids import object_id
from zray.protocol.packing import packb
from zray.protocol.specs import TaskSpec
from zray.serialization import blob

OWNER = b"a-driver"
PLACE = outcome.stored(0, 1000)
CALLS = [pickle.dumps((number,), 5) for number in range(20)]
SLAB = memoryview(b"".join(CALLS))


class NodeThatGrants(FakeRuntime):
    """A fake runtime whose node grants and records every reference request."""

    def __init__(self) -> None:
        super().__init__()
        self.results = self.session.results
        self.garbage = self.session.references.garbage
        self.asked: list[list[bytes]] = []
        self.locate: Any = lambda _keys, _purpose: None
        self.await_keys: Any = None
        self.read_in_background = self.read_pending = lambda: None
        value = lambda key, *_known, **_how: (key,)  # noqa: E731 - two names for one answer
        self.objects = SimpleNamespace(
            value=value,
            value_cached=value,
            cached_views={},
            read_part=lambda _key, _known, begin, nbytes, **_how: blob.decode(
                SLAB[begin:][:nbytes]
            ),
        )

    def request(self, rpc: messages.AddRef) -> list[tuple[bytes, bytes]]:
        identities = rpc.objects
        self.asked.append(identities)
        return [(each, PLACE) for each in identities]

    def held(self) -> set[Any]:
        """Collect dropped references and return the objects that this process still references."""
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


def test_a_repeated_argument_is_requested_at_most_twice(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    (weights,) = ids(1)
    for _ in range(100):
        assert values.fetch(weights, PLACE) == (weights,)
    assert len(runtime.asked) <= 2
    assert runtime.held() == {weights}


def test_a_pinned_argument_is_released_when_calls_stop_using_it(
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


def test_an_evicted_argument_is_restored_for_the_next_call(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    """The worker sends its results first, because a process that must free memory may wait for
    them.
    """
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


def test_an_argument_used_once_is_released_after_the_call(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    for identity in ids(5):
        values.fetch(identity, PLACE)
    assert not runtime.held()


def test_other_threads_pin_nothing(runtime: NodeThatGrants, values: ValueIO) -> None:
    (weights,) = ids(1)

    def use() -> None:
        for _ in range(5):
            values.fetch(weights, PLACE)

    thread = threading.Thread(target=use)
    thread.start()
    thread.join()
    assert not runtime.held()


def test_arguments_of_upcoming_calls_are_requested_together(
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


@pytest.mark.reaches("actors.values._AHEAD_BYTES_MAX", 2500)
def test_prefetched_arguments_are_limited_in_bytes(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    """A pinned object cannot be spilled, and memory may be short."""
    identities = ids(10)
    values.next_calls = lambda: [stored_call(each, PLACE) for each in identities]
    values.fetch(object_id(OWNER, 99), PLACE)
    assert [len(each) for each in runtime.asked] == [3]
    assert len(runtime.held()) == 2
    values.release_ahead()
    assert not runtime.held()


def test_a_prefetched_actor_argument_is_released_if_its_call_never_runs(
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


def test_references_transferred_by_the_caller_need_no_request_to_the_node(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    taken, cancelled = ids(2)
    values.accept_transfer([[taken, PLACE], [cancelled, PLACE]])
    values.accept_transfer([[taken, PLACE]])
    values.fetch(taken, PLACE)
    assert (runtime.asked, runtime.held()) == ([], {cancelled})
    values.release_ahead()
    assert not runtime.held()


def test_the_lineage_of_a_large_result_names_its_own_task_in_a_batch(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    """Regression: the node retried the batch's first task for any lost result."""
    runtime.welcome = {"in_cluster": True}
    runtime.objects.write_result = lambda *_result, push: PLACE
    task_class = LoadedTaskClass(TaskSpec(b"f", "f", {}, 1, 3, None, 0), 4)
    values.work = TaskRange(OWNER, task_class, 10, 3, 0, 3, 0, packb(CALLS[:3]), [], direct=True)
    values.make_outcome(bytes(100_000), OWNER, 12)
    (told,) = map(decode, runtime.session.outbox.calls)
    assert told == messages.LeasedTask(object_id(OWNER, 12), 4, packb([CALLS[2]]))


def parts(identity: bytes) -> list[bytes]:
    """Return the arguments of calls that share one slab."""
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


def test_another_thread_reads_slab_arguments_without_pinning(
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


def test_a_nested_reference_stays_pinned_while_calls_use_it(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    references, (identity,) = runtime.session.references, ids(1)
    call = record(CALLS[0], nested=[identity]).pack()
    held = []
    for _ in range(4):
        references.restore(identity)  # Unpickling the reference does this.
        assert values.load_arguments(call) == ((0,), {})
        runtime.garbage.append(identity)
        held.append(runtime.held())
    assert held == [set(), {identity}, {identity}, {identity}], "the first use may also be the last"
    said = [type(decode(each)) for each in runtime.session.outbox.calls]
    assert said == [messages.AddRef, messages.RemoveRef, messages.AddRef]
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


def test_a_pinned_argument_is_fetched_again_after_it_is_unpinned(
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


@pytest.mark.reaches("actors.values._SEEN_MAX", 2)
def test_a_forgotten_argument_is_pinned_one_call_later(
    runtime: NodeThatGrants, values: ValueIO
) -> None:
    first, second, third = ids(3)
    for each in (first, second, third, first):
        assert values.fetch(each, PLACE) == (each,)
    assert not runtime.held()
    values.fetch(first, PLACE)
    assert runtime.held() == {first}


@pytest.mark.reaches("actors.values._CREDITS_MAX", 2)
def test_a_forgotten_credit_sends_no_eager_result_until_it_is_renewed(values: ValueIO) -> None:
    def may_send(method: str) -> bool:
        return values._take_credit(OWNER, method, 10, may_read=False)

    for method in "abbc":
        values.set_credit(OWNER, messages.ResultCredit(method, 100))
        assert may_send("a") == (method != "c")
    values.set_credit(OWNER, messages.ResultCredit("a", 100))
    assert may_send("a")
    assert may_send("c")
