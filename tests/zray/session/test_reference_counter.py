"""Tests a process's reference counts and the messages that it sends to the node.

tests/property/test_references_machine.py covers random orders against a real object directory.
"""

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
from zray.session.reference_counter import ReferenceCounter, RefKey

ME, OTHER, NODE = b"a-client", b"somebody", b"the-node"
PLAIN, ERROR = b"\x80plain", b"\x02boom"
STORED = outcome.stored(4096, 100)
THEIRS = object_id(OTHER, 5)


class Client:
    """A reference counter with its outbox."""

    def __init__(self) -> None:
        self.outbox = Outbox()
        self.results: dict[RefKey, bytes] = {}
        self.references = ReferenceCounter(ME, NODE, self.results, self.outbox)
        self.freed: list[int] = []
        self.registered: list[int] = []
        self.references.free_private = self.freed.append
        self.references.register_private = lambda number, _held: self.registered.append(number)

    def drop(self, *keys: RefKey) -> list[list[Any]]:
        """Drop references, and return the messages for the node."""
        self.references.garbage.extend(keys)
        self.references.collect()
        return self.told()

    def told(self) -> list[list[Any]]:
        """Return [kind, *fields] of each message for the node since the last check."""
        return taken(self.outbox)


def mine(number: int) -> bytes:
    """Return the id of one of the client's objects."""
    return object_id(ME, number)


@pytest.fixture
def client() -> Iterator[Client]:
    made = Client()
    yield made
    made.references.check()


def test_a_private_object_causes_no_message_to_the_node(client: Client) -> None:
    client.results[1] = PLAIN
    assert client.drop(1) == []
    assert not client.results


@pytest.mark.parametrize("other", ["none", "counted", "stored", "pending", "shared"])
def test_a_bulk_drop_behaves_like_individual_drops(client: Client, other: str) -> None:
    references, numbers = client.references, range(1, 601)
    client.results.update(dict.fromkeys(numbers, PLAIN))
    left: set[RefKey] = set()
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
    assert told == ([[messages.RemoveRef, [[mine(300), 1]], []]] if other == "shared" else [])


def test_a_private_extent_is_freed_with_its_last_reference(client: Client) -> None:
    client.results[1] = STORED
    client.references.add(1)
    assert client.drop(1) == []
    assert client.freed == []
    client.drop(1)
    assert client.freed == [1]


def test_a_view_keeps_its_object_alive(client: Client) -> None:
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
    assert client.told() == [[messages.Share, mine(1), PLAIN, [], True]]
    assert client.drop(1) == [[messages.RemoveRef, [[mine(1), 1]], []]]


def test_a_pending_reference_is_published_when_its_outcome_arrives(client: Client) -> None:
    client.references.share(1)
    client.references.arrived(1, PLAIN)
    assert client.told() == [
        [messages.Share, mine(1), None, [], True],
        [messages.Share, mine(1), PLAIN, [], False],
    ]


def test_a_shared_pending_result_is_published_after_its_local_reference_is_dropped(
    client: Client,
) -> None:
    client.references.share(1)
    assert client.drop(1)[1] == [messages.RemoveRef, [[mine(1), 1]], []]
    client.references.arrived(1, PLAIN)
    client.references.collect()
    assert client.told() == [[messages.Share, mine(1), PLAIN, [], False]]
    assert not client.results


def test_a_reference_that_returns_just_after_its_result_keeps_that_result(client: Client) -> None:
    client.references.share(1)
    client.drop(1)
    client.references.arrived(1, PLAIN)
    client.references.restore(1)
    client.references.collect()
    assert client.results == {1: PLAIN}
    client.drop(1)
    assert not client.results


def test_an_unreferenced_result_is_not_kept(client: Client) -> None:
    client.drop(1)
    client.references.arrived(1, PLAIN)
    client.references.collect()
    assert not client.results


def test_a_stored_result_is_released_once(client: Client) -> None:
    client.references.arrived(1, STORED)
    client.references.duplicate_arrived(1, STORED)
    assert client.drop(1) == [[messages.RemoveRef, [], [mine(1)]]]
    client.references.duplicate_arrived(1, STORED)
    assert client.drop() == [[messages.RemoveRef, [], [mine(1)]]]


def test_a_result_with_nested_references_is_released_like_a_stored_one(client: Client) -> None:
    client.references.arrived(1, outcome.with_refs([THEIRS], PLAIN))
    assert client.results[1] == PLAIN
    assert client.drop(1) == [[messages.RemoveRef, [], [mine(1)]]]


def test_an_error_releases_the_results_of_earlier_attempts(client: Client) -> None:
    client.references.arrived(1, ERROR)
    assert client.drop() == [[messages.RemoveRef, [], [mine(1)]]]


def test_sharing_a_stored_result_needs_no_message(client: Client) -> None:
    client.references.arrived(1, STORED)
    client.references.share(1)
    assert client.told() == []
    assert client.registered == []


def test_a_private_object_is_registered_when_it_escapes(client: Client) -> None:
    client.results[1] = STORED
    client.references.share(1)
    assert client.registered == [1]
    assert client.drop(1) == [[messages.RemoveRef, [], [mine(1)]]]
    assert client.freed == []


def test_only_the_first_reference_to_a_borrowed_object_is_reported(client: Client) -> None:
    client.references.restore(THEIRS)
    client.references.restore(THEIRS)
    assert client.told() == [[messages.AddRef, [THEIRS], False, False]]
    assert client.drop(THEIRS) == []
    assert client.drop(THEIRS) == [[messages.RemoveRef, [[THEIRS, 1]], []]]


def test_an_own_reference_that_returns_after_a_drop_waits_for_its_result(client: Client) -> None:
    client.references.share(1)
    client.drop(1)
    client.references.restore(1)
    client.references.arrived(1, PLAIN)
    client.references.collect()
    assert client.results == {1: PLAIN}


def test_fetching_an_argument_does_not_lose_an_existing_reference(client: Client) -> None:
    """A worker that already has the ref fetches the value for another task, then drops it."""
    client.references.restore(THEIRS)
    client.references.ref_granted(THEIRS, STORED)
    client.told()
    assert client.drop(THEIRS) == []
    assert client.drop(THEIRS) == [[messages.RemoveRef, [[THEIRS, 2]], []]]


def test_a_location_is_unpinned_unless_it_is_in_use(client: Client) -> None:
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
    """The node freed that extent on release, and another object may be there now."""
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
    assert client.drop(1) == [[messages.RemoveRef, [[mine(1), 1]], []]]
    assert not client.references.dropped_pending


def test_an_interrupt_while_restoring_a_ref_leaves_no_lock_held(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ctrl-C arrives while the thread waits for the lock, and is handled once it has the lock."""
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
    sys.setswitchinterval(60)  # The other thread runs only when this one blocks.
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
def test_a_value_is_not_moved_to_the_store_if_the_node_may_know_another_copy(
    client: Client, before: Any
) -> None:
    moved: list[int] = []
    client.references.store_private = moved.append
    client.results.update({7: PLAIN, 8: PLAIN, 9: ERROR})
    before(client.references)
    assert [client.references.move_to_store(key) for key in (7, 8, 9)] == [PLAIN, PLAIN, ERROR]
    assert moved == [8]
