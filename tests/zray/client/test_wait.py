"""Tests the results and the cost of wait() and as_completed(), with a scripted session.

Cost is measured in lookups of results, not in seconds.
"""

import contextlib
import gc
from collections import deque
from typing import Any

import msgpack
import pytest

from tests.offline import AllParts
from tests.wire import decode
from zray.api import _split_ready
from zray.client.wait import CompletionQueue, split
from zray.protocol import messages, outcome
from zray.protocol.codec import encode
from zray.protocol.specs import TaskSpec
from zray.refs import ObjectRef
from zray.session.reference_counter import RefKey
from zray.session.session import Session

ME, NODE, WORKER = b"a-client", b"the-node", b"worker-1"
VALUE = b"\x80value"
THEIRS = b"another!" + bytes(7) + b"\1"


class Looks(dict[RefKey, bytes]):
    """A result table that counts its lookups."""

    count = 0

    def __contains__(self, key: object) -> bool:
        self.count += 1
        return super().__contains__(key)

    def get(self, key: Any, default: Any = None) -> Any:
        self.count += 1
        return super().get(key, default)


class Client(AllParts):
    """A session that handles the messages in ``inbox`` one at a time during a wait."""

    def __init__(self) -> None:
        self.session = Session(ME, NODE, lambda what, _reason: b"\x02" + what.encode())
        self.results = Looks()
        for machine in (self.session, self.session.references, self.session.tasks):
            machine.results = self.results
        self.lock = contextlib.nullcontext()
        self.garbage: deque[RefKey] = deque()
        self.inbox: deque[list[int]] = deque()
        self.function = self.session.tasks.register_class(
            TaskSpec(b"f", "f", {}, 1, 1, None, 0, {}, 0)
        )

    def submit(self, count: int) -> list[ObjectRef[Any]]:
        tasks = self.session.tasks
        refs: list[ObjectRef[Any]] = []
        for _ in range(count):
            number = tasks.submit(self.function, b"", None)
            refs.append(ObjectRef(self, number))  # type: ignore[arg-type]
            self.session.flush()
        self.session.outbox.messages.clear()
        return refs

    def is_ready(self, key: RefKey) -> bool:
        found = self.results.get(key)
        return found is not None and found[0] != outcome.REMOTE

    def read(self) -> None:
        for number in self.inbox.popleft():
            packed = encode(messages.Results(number, 0, 1, False, 0))
            self.session.handle(WORKER, decode(packed), [msgpack.packb([VALUE])])
        if self.session.references.arrivals:
            self.session.after_arrival()

    def wait_until(self, ready, timeout_s=None, keys=(), needs_all=True) -> bool:
        while not ready():
            if not self.inbox:
                assert timeout_s is not None, "the wait would hang"
                return False
            self.read()
        return True


@pytest.fixture
def client() -> Any:
    made = Client()
    yield made
    made.session.check()


def _keys(refs: list[ObjectRef[Any]]) -> list[RefKey]:
    return [ref.key for ref in refs]


def _arrive(client: Client, refs: list[ObjectRef[Any]]) -> None:
    client.inbox.extend([ref.key] for ref in refs)  # type: ignore[list-item]


def test_the_first_ready_ones_are_returned_in_order(client: Any) -> None:
    refs = client.submit(20)
    _arrive(client, refs[::-2])
    while client.inbox:
        client.read()
    ready, others = split(client, list(refs), _keys(refs), [], 10, None)
    assert ready == refs[1::2]
    assert others == refs[::2]
    assert split(client, list(refs), _keys(refs), [], 3, None)[0] == refs[1:6:2]


def test_a_wait_that_times_out_returns_the_ready_refs(client: Any) -> None:
    refs = client.submit(5)
    _arrive(client, refs[3:4])
    ready, others = split(client, list(refs), _keys(refs), [], 2, 0.1)
    assert ready == [refs[3]]
    assert others == refs[:3] + refs[4:]


def test_the_same_ref_twice_is_refused(client: Any) -> None:
    refs = client.submit(2)
    with pytest.raises(ValueError, match="twice"):
        split(client, [refs[0], refs[0]], _keys([refs[0], refs[0]]), [], 1, None)
    arrivals = CompletionQueue(client)
    arrivals.add(refs)
    with pytest.raises(ValueError, match="twice"):
        arrivals.add(refs[1:])
    arrivals.close()


def test_arrivals_come_in_the_order_of_their_outcomes(client: Any) -> None:
    refs = client.submit(6)
    _arrive(client, [refs[4]])
    client.read()
    arrivals = CompletionQueue(client)
    arrivals.add(refs[:])
    _arrive(client, [refs[2], refs[0], refs[5], refs[1], refs[3]])
    order = []
    while len(arrivals):
        order += arrivals.take(2)
    assert order == [refs[number] for number in (4, 2, 0, 5, 1, 3)]
    arrivals.close()


def test_arrivals_release_each_ref_that_was_taken(client: Any) -> None:
    refs = client.submit(3)
    keys = _keys(refs)
    arrivals = CompletionQueue(client)
    arrivals.add(refs[:])
    _arrive(client, refs)
    refs.clear()
    arrivals.take(1)
    gc.collect()
    assert list(client.garbage) == keys[:1]
    arrivals.close()


@pytest.mark.parametrize("count", [500, 4_000])
def test_each_result_is_looked_up_a_bounded_number_of_times(client: Any, count: int) -> None:
    """Regression: as_completed over n refs did n lookups per message, 9 s for 10 000 refs."""
    refs = client.submit(count)
    arrivals = CompletionQueue(client)
    client.results.count = 0
    arrivals.add(refs[:])
    _arrive(client, refs[::-1])
    taken = 0
    while len(arrivals):
        taken += len(arrivals.take(10))
    assert taken == count
    assert client.results.count <= 8 * count
    arrivals.close()


def test_a_wait_for_many_refs_takes_a_linear_number_of_lookups(client: Any) -> None:
    refs = client.submit(1_000)
    client.results.count = 0
    _arrive(client, refs[:900])
    ready, others = split(client, list(refs), _keys(refs), [], 900, None)
    assert (len(ready), len(others)) == (900, 100)
    assert client.results.count <= 8 * 1_000


def test_a_borrowed_ref_is_located_through_the_node(client: Any) -> None:
    client.session.references.restore(THEIRS)
    ref: ObjectRef[Any] = ObjectRef(client, THEIRS)
    ready, _others = split(client, [ref], [THEIRS], [], 1, 0.1)
    assert ready == []
    assert THEIRS in client.session.references.locating
    packed = encode(messages.Located([(THEIRS, VALUE, 1)]))
    client.session.handle(NODE, decode(packed), [])
    client.session.after_arrival()
    assert split(client, [ref], [THEIRS], [], 1, 0.1)[0] == [ref]


def test_a_closed_watch_is_removed(client: Any) -> None:
    refs = client.submit(2)
    split(client, list(refs), _keys(refs), [], 1, 0.0)
    arrivals = CompletionQueue(client)
    arrivals.add(refs[:])
    arrivals.close()
    _arrive(client, refs)
    client.read()
    assert client.session.wait_sets == []
    assert client.session.references.arrivals == []


@pytest.mark.parametrize("num_returns", [1, 2, 5])
def test_the_fast_path_gives_the_result_of_the_general_path(client: Any, num_returns: int) -> None:
    refs = client.submit(20)
    _arrive(client, refs[1:12:2])
    while client.inbox:
        client.read()
    found = _split_ready(client, list(refs), num_returns)
    assert found == split(client, list(refs), _keys(refs), [], num_returns, None)


def test_the_fast_path_declines_other_cases_without_side_effects(client: Any) -> None:
    refs = client.submit(4)
    _arrive(client, refs[:2])
    while client.inbox:
        client.read()
    ended: Any = ObjectRef(Client(), refs[0].key)  # type: ignore[arg-type]
    for given, num_returns in (
        (refs, 3),  # Not ready yet.
        ([refs[0], refs[0]], 1),
        ([refs[0], object()], 1),
        ([ended, refs[0]], 1),
    ):
        before = list(given)
        assert _split_ready(client, given, num_returns) is None
        assert given == before
    client.results[refs[0].key] = outcome.REMOTE_OUTCOME
    assert _split_ready(client, list(refs), 1) == ([refs[1]], [refs[0], *refs[2:]])
    client.results[refs[0].key] = VALUE
