"""Tests the reference counting of two processes and their node with Hypothesis.

Results arrive late, twice or never, and releases are delayed. After both processes drop everything,
the object directory and all their tables must be empty.
"""

from collections import deque
from dataclasses import dataclass
from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from msgspec.structs import astuple

from tests.wire import decode
from zray.brokers.objects import types
from zray.brokers.objects.directory import ObjectDirectory
from zray.interrupts.atomic import atomically
from zray.protocol import messages, outcome
from zray.protocol.ids import object_id
from zray.session.outbox import Outbox
from zray.session.reference_counter import ReferenceCounter, RefKey

NODE, WORKER = b"the-node", b"a-worker"
PLAIN, ERROR, LOST = b"\x80plain", b"\x02boom", b"\x02lost"


@dataclass
class Client:
    """One process's reference table and the references that its program holds."""

    def __init__(self, process: bytes) -> None:
        self.process = process
        self.outbox = Outbox()
        self.results: dict[RefKey, bytes] = {}
        self.references = ReferenceCounter(process, NODE, self.results, self.outbox)
        self.references.free_private = self.free
        self.references.register_private = self.register
        self.private: dict[int, int] = {}
        self.extents: set[int] = set()
        self.held: dict[RefKey, int] = {}
        self.pending: dict[int, int] = {}
        """The number of undelivered executions of each task."""
        self.kinds: dict[int, str] = {}
        self.views: list[Any] = []
        self.releases: deque[list[Any]] = deque()
        self.next_number = 1

    def free(self, number: int) -> None:
        self.extents.remove(self.private.pop(number))

    def register(self, number: int, held: list[bytes]) -> None:
        offset = self.private.pop(number)
        self.outbox.call(
            messages.Register(self.references.id_of(number), offset, 1, held, self.process)
        )

    def take(self, key: RefKey) -> None:
        """Give the program one more reference, which the table has already counted."""
        self.held[key] = self.held.get(key, 0) + 1

    def drop(self, key: RefKey) -> None:
        self.held[key] -= 1
        if not self.held[key]:
            del self.held[key]
        self.references.garbage.append(key)


class ReferencesMachine(RuleBasedStateMachine):
    """Two clients share one object directory; ``extents`` holds its extents."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = ObjectDirectory()
        self.directory.lost_outcome = self.directory.owner_died_outcome = LOST
        self.clients = [Client(b"client-a"), Client(b"client-b")]
        for process in (*(client.process for client in self.clients), WORKER):
            self.directory.process_joined(process)
        self.extents: set[int] = set()
        self.next_offset = 0

    def client(self, which: bool) -> Client:
        return self.clients[int(which)]

    # -- the node ---------------------------------------------------------------------------------

    def flush(self, client: Client) -> None:
        """Deliver RPCs immediately, except releases, which wait for heed()."""
        if client.references.garbage or client.references.unwanted:
            client.references.collect()
        calls, client.outbox.calls = client.outbox.calls, []
        for packed in calls:
            self.call(client, decode(packed))
        assert not client.outbox.messages
        self.settle()

    def call(self, client: Client, message: Any) -> None:
        kind = type(message)
        if kind == messages.Share:
            self.directory.share(
                client.process,
                message.object,
                message.outcome,
                message.contained,
                first=message.first,
            )
        elif kind == messages.Register:
            client.extents.remove(message.offset)
            self.extents.add(message.offset)
            self.directory.register(client.process, *astuple(message)[:5])
        elif kind == messages.AddRef:
            self.directory.add_refs(client.process, message.objects)
        elif kind == messages.TransferRefs:
            self.directory.transfer_refs(client.process, *astuple(message))
        elif kind == messages.RemoveRef:
            client.releases.append(message)
        else:
            assert kind == messages.Locate
            self.directory.locate(client.process, message.objects)

    def settle(self) -> None:
        commands, self.directory.commands = self.directory.commands, []
        for command in commands:
            if isinstance(command, types.FreeExtent):
                self.extents.remove(command.offset)
            elif isinstance(command, types.Locate):
                (client,) = (each for each in self.clients if each.process == command.process)
                assert command.outcome != LOST, "a referenced object is reported as lost"
                client.references.on_located(command.object, command.outcome, 1 << 40)

    # -- creating objects ------------------------------------------------------------------------

    @rule(which=st.booleans(), data=st.data(), stored=st.booleans())
    def put(self, which: bool, data: st.DataObject, stored: bool) -> None:
        client = self.client(which)
        inner: list[RefKey] = sorted(client.held, key=repr)
        number, client.next_number = client.next_number, client.next_number + 1
        nested: bool = data.draw(st.booleans())
        if inner and nested:
            key: RefKey = data.draw(st.sampled_from(inner))
            client.references.share(key)
            client.references.contained[number] = [Contained(client, key)]
        if stored:
            self.next_offset += 1
            client.results[number] = outcome.stored(self.next_offset, 1)
            client.private[number] = self.next_offset
            client.extents.add(self.next_offset)
        else:
            client.results[number] = PLAIN
        client.take(number)

    @rule(which=st.booleans(), executions=st.integers(1, 3))
    def submit(self, which: bool, executions: int) -> None:
        client = self.client(which)
        number, client.next_number = client.next_number, client.next_number + 1
        client.pending[number] = executions
        client.take(number)

    @rule(
        which=st.booleans(),
        data=st.data(),
        kind=st.sampled_from(("plain", "error", "stored", "holding")),
        lost=st.booleans(),
    )
    def outcome_arrives(self, which: bool, data: st.DataObject, kind: str, lost: bool) -> None:
        """Finish an execution. Its result is lost if the worker died and the task was retried."""
        client = self.client(which)
        if not client.pending:
            return
        number = data.draw(st.sampled_from(sorted(client.pending)))
        # A second execution returns the same kind of result as the first, or fails.
        kind = kind if kind == "error" else client.kinds.setdefault(number, kind)
        result = self.register_result(client, number, kind)
        left = client.pending[number] = client.pending[number] - 1
        if left and lost:
            references = client.references
            if kind in ("stored", "holding") and number not in references.registered:
                references.result_orphaned(number, is_awaited=number not in self.delivered(client))
            return
        if number in client.references.results or number in self.delivered(client):
            client.references.duplicate_arrived(number, result)
        else:
            self.delivered(client).add(number)
            client.references.arrived(number, result)
        if not left:
            del client.pending[number]

    def delivered(self, client: Client) -> set[int]:
        result: set[int] = client.__dict__.setdefault("delivered", set())
        return result

    def register_result(self, client: Client, number: int, kind: str) -> bytes:
        """Register a result with the node, as a worker does before sending it."""
        identity = object_id(client.process, number)
        inner = object_id(WORKER, 1)
        if kind == "stored":
            self.next_offset += 1
            self.extents.add(self.next_offset)
            self.directory.register(WORKER, identity, self.next_offset, 1, [], client.process)
            self.settle()
            return outcome.stored(self.next_offset, 1)
        if kind == "holding":
            self.directory.share(WORKER, inner, PLAIN, [], first=True)
            self.directory.register_inline_result(WORKER, identity, [inner])
            self.directory.release(WORKER, [(inner, 1)], [])
            self.settle()
            return outcome.with_refs([inner], PLAIN)
        return ERROR if kind == "error" else PLAIN

    # -- passing and dropping references ---------------------------------------------------------

    @rule(which=st.booleans(), data=st.data(), back=st.booleans())
    def pass_to_task(self, which: bool, data: st.DataObject, back: bool) -> None:
        """Pass a reference to a task in the other process while the caller still holds it."""
        client, other = self.client(which), self.client(not which)
        if not client.held:
            return
        key = data.draw(st.sampled_from(sorted(client.held, key=repr)))
        client.references.share(key)
        self.flush(client)
        identity = client.references.id_of(key)
        theirs = other.references.ref_key_of(identity)
        other.references.restore(theirs)
        other.take(theirs)
        self.flush(other)
        if back:
            mine = client.references.ref_key_of(identity)
            client.references.restore(mine)
            client.take(mine)
            self.flush(client)

    @rule(which=st.booleans(), data=st.data())
    def transfer(self, which: bool, data: st.DataObject) -> None:
        """Send a task to a leased worker, transferring its references to stored arguments."""
        client, other = self.client(which), self.client(not which)
        if not client.held:
            return
        key = data.draw(st.sampled_from(sorted(client.held, key=repr)))
        held, told = client.references.transfer(other.process, [key])
        atomically(*told)
        self.flush(client)
        for theirs in other.references.accept_transfer(held):
            other.take(theirs)

    @rule(which=st.booleans(), data=st.data())
    def drop(self, which: bool, data: st.DataObject) -> None:
        client = self.client(which)
        if client.held:
            client.drop(data.draw(st.sampled_from(sorted(client.held, key=repr))))

    @rule(which=st.booleans(), data=st.data())
    def get_value(self, which: bool, data: st.DataObject) -> None:
        """Get a value. An array over the segment counts as a reference while it lives."""
        client = self.client(which)
        if not client.held:
            return
        key = data.draw(st.sampled_from(sorted(client.held, key=repr)))
        client.references.locate(key)
        self.flush(client)
        result = client.results.get(key)
        if result is not None and result[0] == outcome.STORED:
            offset, _nbytes = outcome.stored_location(result)
            assert offset in self.extents or offset in client.extents, "a free extent is read"
            client.views.append(client.references.view_opened(key))

    @rule(which=st.booleans())
    def array_is_dropped(self, which: bool) -> None:
        client = self.client(which)
        if client.views:
            client.views.pop()()

    @rule(which=st.booleans())
    def flush_one(self, which: bool) -> None:
        self.flush(self.client(which))

    @precondition(lambda self: any(client.releases for client in self.clients))
    @rule(which=st.booleans())
    def deliver_releases(self, which: bool) -> None:
        client = self.client(which)
        if client.releases:
            message = client.releases.popleft()
            self.directory.release(client.process, *astuple(message))
            self.settle()

    # -- invariants ------------------------------------------------------------------------------

    @invariant()
    def invariants_hold(self) -> None:
        self.directory.check()
        for client in self.clients:
            client.references.check()

    def teardown(self) -> None:
        """Finish all tasks, drop all references and check that nothing leaks."""
        for client in self.clients:
            for number in list(client.pending):
                if number not in self.delivered(client):
                    client.references.arrived(number, ERROR)
            for gone in client.views:
                gone()
            for key in list(client.held):
                while key in client.held:
                    client.drop(key)
        for which in (False, True, False, True):
            self.flush(self.client(which))
            while self.client(which).releases:
                self.deliver_releases(which)
        assert not self.directory.entries, self.directory.entries
        assert not self.extents
        for client in self.clients:
            references = client.references
            for name in (
                "results",
                "units",
                "registered",
                "extra",
                "contained",
                "views",
                "dropped_pending",
                "unpublished",
                "adopted",
            ):
                assert not getattr(references, name), (name, getattr(references, name))
            assert not client.private
            assert not client.extents


class Contained:
    """A reference inside a value: it goes when the value goes."""

    def __init__(self, client: Client, key: RefKey) -> None:
        self.client = client
        self.id = client.references.id_of(key)
        client.references.add(key)
        self.key = key

    def __del__(self) -> None:
        self.client.references.garbage.append(self.key)


TestReferencesMachine = ReferencesMachine.TestCase
TestReferencesMachine.settings = settings(max_examples=100, stateful_step_count=40, deadline=None)
