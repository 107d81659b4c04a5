"""References of one process: what is counted here, and what the node is told of it.

What    Events into References, calls and messages out of its outbox; ends with check(). Random
        orders against a real directory are tests/property/test_references_machine.py's.
Never   opens a socket.
"""

from __future__ import annotations

import _thread
import signal
import sys
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from tests.outbox import taken
from zray import refs
from zray.interrupts.locks import RepairingLock
from zray.protocol import messages, outcome
from zray.protocol.ids import object_id
from zray.session.outbox import Outbox
from zray.session.reference_counter import Key, ReferenceCounter

ME, OTHER, NODE = b"a-client", b"somebody", b"the-node"
PLAIN, ERROR = b"\x80plain", b"\x02boom"
STORED = outcome.stored(4096, 100)
THEIRS = object_id(OTHER, 5)


class Client:
    """References with their outbox."""

    def __init__(self) -> None:
        self.outbox = Outbox()
        self.results: dict[Key, bytes] = {}
        self.references = ReferenceCounter(ME, NODE, self.results, self.outbox)
        self.freed: list[int] = []
        self.registered: list[int] = []
        self.references.free_private = self.freed.append
        self.references.register_private = lambda number, _held: self.registered.append(number)

    def drop(self, *keys: Key) -> list[list[Any]]:
        """Drop references; returns the fields of what the node is told."""
        self.references.garbage.extend(keys)
        self.references.collect()
        return self.told()

    def told(self) -> list[list[Any]]:
        """Return [kind, *fields] of what the node was told since the last look."""
        return taken(self.outbox)


def mine(number: int) -> bytes:
    """Return the id of one of the client's objects."""
    return object_id(ME, number)


@pytest.fixture
def client() -> Iterator[Client]:
    made = Client()
    yield made
    made.references.check()


def test_the_node_hears_nothing_of_a_private_object(client: Client) -> None:
    client.results[1] = PLAIN
    assert client.drop(1) == []
    assert not client.results


@pytest.mark.parametrize("other", ["none", "counted", "stored", "pending", "shared"])
def test_many_that_are_dropped_together_are_settled_like_each_alone(
    client: Client, other: str
) -> None:
    references, numbers = client.references, range(1, 601)
    client.results.update(dict.fromkeys(numbers, PLAIN))
    left: set[Key] = set()
    if other == "counted":
        references.add(300)
        left = {300}
    elif other == "stored":
        client.results[300] = STORED
    elif other == "pending":
        del client.results[300]
    elif other == "shared":
        references.share(300)
        client.told()
    told = client.drop(*numbers)
    assert client.results.keys() == left
    assert client.freed == ([300] if other == "stored" else [])
    assert references.dropped_pending == ({300} if other == "pending" else set())
    assert told == ([[messages.REMOVE_REF, [[mine(300), 1]], []]] if other == "shared" else [])


def test_a_private_extent_is_freed_with_its_last_reference(client: Client) -> None:
    client.results[1] = STORED
    client.references.add(1)
    assert client.drop(1) == []
    assert client.freed == []
    client.drop(1)
    assert client.freed == [1]


def test_an_array_over_an_object_keeps_it(client: Client) -> None:
    client.results[1] = STORED
    gone = client.references.view_opened(1)
    client.drop(1)
    assert client.freed == []
    gone()
    client.references.collect()
    assert client.freed == [1]


def test_a_view_that_another_thread_opens_while_one_closes_is_counted(client: Client) -> None:
    references = client.references
    client.results[1] = STORED
    gone, others = references.view_opened(1), []

    def switch_threads(_frame, _event, _argument):
        others.append(references.view_opened(1))
        return switch_threads

    tracer = sys.gettrace()
    sys.settrace(switch_threads)
    gone()
    sys.settrace(tracer)
    for other in others[1:]:
        other()
    references.collect()
    assert references.unpin([references.id_of(1)]) == []
    others[0]()
    references.collect()
    assert not references.views


def test_closing_a_view_twice_does_not_close_another(client: Client) -> None:
    references = client.references
    client.results[1] = STORED
    references.view_opened(1)
    gone = references.view_opened(1)
    gone()
    gone()
    assert client.drop(1) == []
    assert (references.views, client.freed) == ({1: 1}, [])


def test_a_reference_escapes_once(client: Client) -> None:
    client.results[1] = PLAIN
    client.references.share(1)
    client.references.share(1)
    assert client.told() == [[messages.SHARE, mine(1), PLAIN, [], True]]
    assert client.drop(1) == [[messages.REMOVE_REF, [[mine(1), 1]], []]]


def test_a_pending_reference_is_published_when_its_outcome_arrives(client: Client) -> None:
    client.references.share(1)
    client.references.arrived(1, PLAIN)
    assert client.told() == [
        [messages.SHARE, mine(1), None, [], True],
        [messages.SHARE, mine(1), PLAIN, [], False],
    ]


def test_a_pending_reference_is_published_for_others_when_nobody_here_wants_it(
    client: Client,
) -> None:
    client.references.share(1)
    assert client.drop(1)[1] == [messages.REMOVE_REF, [[mine(1), 1]], []]
    client.references.arrived(1, PLAIN)
    client.references.collect()
    assert client.told() == [[messages.SHARE, mine(1), PLAIN, [], False]]
    assert not client.results


def test_an_outcome_nobody_waits_for_is_not_kept(client: Client) -> None:
    client.drop(1)
    client.references.arrived(1, PLAIN)
    client.references.collect()
    assert not client.results


def test_a_stored_result_is_given_up_once(client: Client) -> None:
    client.references.arrived(1, STORED)
    client.references.duplicate_arrived(1, STORED)
    assert client.drop(1) == [[messages.REMOVE_REF, [], [mine(1)]]]
    client.references.duplicate_arrived(1, STORED)
    assert client.drop() == [[messages.REMOVE_REF, [], [mine(1)]]]


def test_a_result_with_references_inside_is_given_up_like_a_stored_one(client: Client) -> None:
    client.references.arrived(1, outcome.with_refs([THEIRS], PLAIN))
    assert client.results[1] == PLAIN
    assert client.drop(1) == [[messages.REMOVE_REF, [], [mine(1)]]]


def test_an_error_gives_up_what_an_execution_before_it_may_have_made(client: Client) -> None:
    client.references.arrived(1, ERROR)
    assert client.drop() == [[messages.REMOVE_REF, [], [mine(1)]]]


def test_a_stored_result_needs_no_word_to_be_shared(client: Client) -> None:
    client.references.arrived(1, STORED)
    client.references.share(1)
    assert client.told() == []
    assert client.registered == []


def test_a_private_object_is_registered_when_it_escapes(client: Client) -> None:
    client.results[1] = STORED
    client.references.share(1)
    assert client.registered == [1]
    assert client.drop(1) == [[messages.REMOVE_REF, [], [mine(1)]]]
    assert client.freed == []


def test_the_first_reference_to_anothers_object_takes_a_hold(client: Client) -> None:
    client.references.restore(THEIRS)
    client.references.restore(THEIRS)
    assert client.told() == [[messages.ADD_REF, [THEIRS], False]]
    assert client.drop(THEIRS) == []
    assert client.drop(THEIRS) == [[messages.REMOVE_REF, [[THEIRS, 1]], []]]


def test_an_own_reference_that_comes_home_late_waits_for_its_own_outcome(client: Client) -> None:
    client.references.share(1)
    client.drop(1)
    client.references.restore(1)
    client.references.arrived(1, PLAIN)
    client.references.collect()
    assert client.results == {1: PLAIN}


def test_an_argument_that_was_fetched_does_not_cost_a_reference(client: Client) -> None:
    """A worker that has the ref already fetches the value for one more task, and drops that."""
    client.references.restore(THEIRS)
    client.references.ref_granted(THEIRS, STORED)
    client.told()
    assert client.drop(THEIRS) == []
    assert client.drop(THEIRS) == [[messages.REMOVE_REF, [[THEIRS, 2]], []]]


def test_a_place_is_forgotten_unless_it_is_in_use(client: Client) -> None:
    client.references.arrived(1, STORED)
    client.references.arrived(2, STORED)
    client.references.view_opened(2)
    assert client.references.unpin([mine(1), mine(2)]) == [mine(1)]
    assert client.results[1] == outcome.REMOTE_OUTCOME
    assert client.references.locate(1)
    client.references.on_located(mine(1), STORED, 1)
    assert client.results[1] == STORED


@pytest.mark.parametrize("asks_again", [False, True])
def test_a_location_from_before_a_release_is_ignored(client: Client, asks_again: bool) -> None:
    """The node has freed that extent at the release, and another object may lie there."""
    references = client.references
    references.restore(THEIRS)
    references.locate(THEIRS)
    client.drop(THEIRS)
    references.restore(THEIRS)
    if asks_again:
        references.locate(THEIRS)
    references.on_located(THEIRS, STORED, 1)
    assert THEIRS not in client.results
    references.locate(THEIRS)
    references.on_located(THEIRS, outcome.stored(8192, 100), 2)
    assert client.results[THEIRS] == outcome.stored(8192, 100)


def test_an_actors_handle_is_counted_and_never_awaited(client: Client) -> None:
    client.references.actor_created(1)
    assert client.drop(1) == [[messages.REMOVE_REF, [[mine(1), 1]], []]]
    assert not client.references.dropped_pending


def test_who_is_interrupted_as_a_ref_arrives_keeps_no_lock(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ctrl-C comes while it waits for the lock, and is served once it has that."""
    lock, begun, waits = RepairingLock(), threading.Event(), threading.Lock()
    lock.repair = lambda: None
    session = SimpleNamespace(references=client.references)
    process = SimpleNamespace(session=session, lock=lock, garbage=[])
    monkeypatch.setattr(refs, "_current", lambda: process)

    def interrupt() -> None:
        with lock:
            begun.set()
            with waits:
                _thread.interrupt_main()

    waits.acquire()
    thread = threading.Thread(target=interrupt)
    thread.start()
    begun.wait()
    interval, handler = sys.getswitchinterval(), signal.getsignal(signal.SIGINT)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.setswitchinterval(60)  # The other thread goes on when this one waits.
    try:
        waits.release()
        with pytest.raises(KeyboardInterrupt):
            refs.restore(THEIRS)
        assert not lock.is_owned
    finally:
        lock.release_all()
        sys.setswitchinterval(interval)
        signal.signal(signal.SIGINT, handler)
        thread.join()


@pytest.mark.parametrize(
    "before",
    [
        lambda references: references.share(7),
        lambda references: references.result_orphaned(7, is_awaited=False),
        lambda references: references.duplicate_arrived(7, STORED),
    ],
)
def test_a_value_does_not_move_to_shared_memory_where_the_node_may_know_another(
    client: Client, before: Any
) -> None:
    moved: list[int] = []
    client.references.store_private = moved.append
    client.results.update({7: PLAIN, 8: PLAIN, 9: ERROR})
    before(client.references)
    assert [client.references.move_to_store(key) for key in (7, 8, 9)] == [PLAIN, PLAIN, ERROR]
    assert moved == [8]
