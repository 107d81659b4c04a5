"""Simulates the object metadata of three nodes without sockets.

Each node has a real object directory, remote object manager, barrier and peer message handlers. The
transfer thread, the store and the processes are fakes. Links guarantee FIFO order per pair of nodes
and nothing else. The model tracks which process has which reference and where values are stored; it
does no reference counting.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

from tests.brokers.virtual_loop import VirtualLoop
from zray.brokers.cluster import Cluster
from zray.brokers.failover import object_recovery
from zray.brokers.handlers.commands import perform_objects
from zray.brokers.objects.allocator import Extent
from zray.brokers.objects.directory import ObjectDirectory
from zray.brokers.objects.ownership_transfer import OwnershipTransfer
from zray.brokers.objects.remote_objects import RemoteObjects
from zray.brokers.peers.deferred_messages import DeferredMessages
from zray.brokers.peers.dispatch import Dispatcher
from zray.brokers.peers.members import LocalNode, Member, Members
from zray.brokers.peers.membership import Membership, NodeRow, TakeOver
from zray.brokers.peers.relay import Relays
from zray.brokers.peers.successors import Successors
from zray.brokers.transfer import commands
from zray.net.peer_router import Sender
from zray.protocol import messages, outcome
from zray.protocol.codec import encode
from zray.protocol.ids import NODE_PREFIX_BYTES, node_id, node_of, object_id, process_id
from zray.protocol.packing import packb, unpackb
from zray.protocol.peer_messages import BulkPort
from zray.protocol.purposes import Purpose
from zray.protocol.relay import Reassembly, check_envelope, destination_of, seal
from zray.protocol.roles import Role

LOST, OWNER_DIED = b"\x02lost", b"\x02owner"
OWNER_NODE_DIED, COPIES_DIED = b"\x02home", b"\x02copies"
PLAIN = b"\x80plain"
NBYTES = 100
NAMES = ("a", "b", "c")


class FakeTransferThread:
    """A fake transfer thread that moves data only on request."""

    def __init__(self) -> None:
        self.queue: list[Any] = []
        self.name = b"bulk"
        self.lane_count, self.plain_port = 1, 0
        self.wanted: dict[bytes, tuple[int, list[bytes]]] = {}
        self.answers: dict[bytes, int | None] = {}
        self.given: list[int] = []
        self.refused: list[int] = []
        self.has_room = True

    def connect(self, *_arguments: Any, **_terms: Any) -> None:
        return

    def disconnect(self, _peer: bytes) -> None:
        return

    def events(self) -> list[Any]:
        events, self.queue = self.queue, []
        return events

    def pull(self, identity: bytes, nbytes: int, sources: list[bytes], _priority: Any) -> None:
        known = self.wanted.get(identity, (nbytes, []))[1]
        self.wanted[identity] = nbytes, [*known, *sources]

    def cancel(self, identity: bytes) -> None:
        if self.wanted.pop(identity, None) is not None:
            self.queue.append(commands.Failed(identity, "it was cancelled"))

    def allocated(self, _pull: int, offset: int, *, fresh: bool) -> None:
        assert not fresh
        self.given.append(offset)

    def refused_because(self, pull: int) -> None:
        self.refused.append(pull)

    def located(self, identity: bytes, offset: int, _nbytes: int) -> None:
        self.answers[identity] = offset

    def absent(self, identity: bytes, _reason: str) -> None:
        self.answers[identity] = None

    def statistics(self) -> dict[str, int]:
        return {}


class FakeStore:
    """A fake store with one numbered extent per object."""

    def __init__(self) -> None:
        self.objects: dict[int, bytes] = {}
        self.pins: Counter[int] = Counter()
        self.segment = self
        self.capacity_bytes = 1 << 20
        self.waiting = False
        self.filling = b""
        self._next = 1

    def place(self, identity: bytes) -> int:
        self._next += 1
        self.objects[self._next] = identity
        return self._next

    def allocate(
        self, _process: bytes, nbytes: int, _now: float, done: Callable[..., None]
    ) -> None:
        done(Extent(self.place(self.filling), nbytes, fresh=False), None)

    def registered(self, offset: int) -> None:
        assert offset in self.objects

    def freed(self, _process: bytes, offsets: list[int]) -> None:
        for offset in offsets:
            self.free_extent(offset)

    def free_extent(self, offset: int) -> None:
        del self.objects[offset]

    def pin(self, offset: int) -> None:
        self.pins[offset] += 1

    def unpin(self, offset: int) -> None:
        self.pins[offset] -= 1


class Links:
    """The sending ends of one node's links."""

    has_backlog = True

    def __init__(self, world: NodesWorld, own: bytes) -> None:
        self.world = world
        self.own = own

    def send(self, link: bytes, header: bytes, payloads: Iterable[bytes] = (), *_options) -> bool:
        self.world.links.setdefault((self.own, link), deque()).append((header, list(payloads)))
        return True

    def round_trip_s(self, _link: bytes) -> float:
        return 0.0

    def queued(self, _link: bytes, _lane=0) -> tuple[int, int]:
        return 0, 8 << 20  # A long queue prevents inlining, so values are pulled.

    def bytes_ahead(self, link: bytes, _sender: bytes) -> int:
        return self.queued(link)[1]

    def fence(self, _link: bytes, _sender: bytes) -> None:
        return  # These links keep the order of all senders.

    def connect(self, _peer: bytes, _address: str) -> None:
        return

    def drop(self, _link: bytes) -> None:
        return


class FakeCluster(Cluster):
    """A Cluster with only its object components."""

    def __init__(self, world: NodesWorld, node: Node) -> None:
        self.node = node  # type: ignore[assignment]
        links: Any = Links(world, node.node_id)
        self.links = links
        self.membership = Membership(node.node_id)
        self.membership.table_read([NodeRow(node.node_id, 1, "", alive=True)], 0.0)
        perform = partial(perform_objects, node)
        self.members = Members(
            *(node.loop, links, self.membership),
            flush_refs=lambda: perform() if node.objects.commands else None,
            buffer=lambda *message: self.remote_objects.buffer_until_joined(*message),
        )
        local = LocalNode(node.node_id, Role.NODE, node.loop, self.members, self.membership)
        transfer = OwnershipTransfer(
            local,
            Successors(self.membership, self.members, bytes),
            node.objects.ownership,
            perform,
            successor=lambda: None,
            leaves_first=lambda _node: False,
            on_failover_announced=lambda: None,
            on_reports_complete=lambda dead_nodes: transfer.finish_failover(dead_nodes),
        )
        self.remote_objects = RemoteObjects(
            local, node.objects, node.store, transfer, FakeTransferThread(), perform, ""
        )
        self.remote_workers = {}
        self.relays = FakeRelay(
            *(local, node.processes, node.sender, SimpleNamespace(backlog_bytes=None)),
            requester_of=None,
            admit_from_gateway=None,
            refuse=None,
            end=None,
            resend_from_links=lambda _process: None,
            has_links=lambda _process: False,
        )
        self.journals = cast("Any", self)
        self.answered: list[tuple[bytes, int]] = []
        """Each actor, and the latest request whose objects are all replicated."""
        node.objects.replication.successor = lambda: min(self.members, default=None)
        self.deferred_messages = DeferredMessages(lambda _done: None)
        self.dispatcher = Dispatcher(local, self.relays, None, self.deferred_messages, None)
        object_recovery.join(self)

    def objects_replicated(self, actor: bytes, question: int) -> None:
        """Record the notification that the actor's worker would receive."""
        self.answered.append((actor, question))


class FakeRelay(Relays):
    """A relay between the processes of two nodes, without their streams."""

    def deliver(self, peer: bytes, sealed: Sequence[Any]) -> None:
        """Deliver relayed messages to their destination processes."""
        for envelope in sealed:
            check_envelope(envelope, peer[:NODE_PREFIX_BYTES])
            result = Reassembly().add(bytes(envelope))
            assert result is not None, "a short message was fragmented"
            assert node_of(result[0]) == peer
            self._processes[destination_of(envelope)].mailbox.append(unpackb(result[1]))


class Process:
    """A fake process that tracks references as a client session does."""

    def __init__(self, identity: bytes) -> None:
        self.process_id = identity
        self.rpc_stream = None
        self.mailbox: deque[list[Any]] = deque()
        self.held: set[bytes] = set()
        self.results: dict[bytes, list[bytes]] = {}
        """Results that the process has not released, and the references that they contain."""
        self.unacked: Counter[tuple[bytes, bytes]] = Counter()
        """References that the process has sent and keeps until the receiver acknowledges them."""
        self.awaited: set[bytes] = set()
        self.locations: dict[bytes, bytes] = {}
        self.numbers = 0

    def has(self, identity: bytes) -> bool:
        return identity in self.held or identity in self.results

    def may_drop(self, identity: bytes) -> bool:
        return not any(lent == identity for lent, _to in self.unacked)


class Node:
    """The parts of a node that the handlers and the remote object manager use."""

    def __init__(self, world: NodesWorld, name: str) -> None:
        self.world = world
        self.node_id = node_id(f"nod{name}".encode())
        self.sender = self
        self.loop = VirtualLoop()
        self.objects = ObjectDirectory(self.node_id)
        self.store = FakeStore()
        # No task runs here, so a lost object has no known producer.
        self.scheduler = SimpleNamespace(spillback=SimpleNamespace(remote_workers={}))
        self.processes = {
            each: Process(each)
            for each in (process_id(self.node_id, own) for own in (b"ppp1", b"ppp2"))
        }
        self.cluster = FakeCluster(world, self)
        directory = self.objects
        directory.lost_outcome, directory.owner_died_outcome = LOST, OWNER_DIED
        directory.owner_node_died_outcome, directory.all_copies_lost_outcome = (
            OWNER_NODE_DIED,
            COPIES_DIED,
        )
        for each in self.processes:
            directory.process_joined(each)

    def process_of(self, _identity: bytes) -> None:
        """Return None: these processes need no tickets, as their messages are never delayed."""

    def send(self, process: bytes, message: Any) -> None:
        """Deliver object locations or orphaned results to a process."""
        receiver = self.processes[process]
        kind, rows = type(message), message.objects
        if kind == messages.OrphanedResults:
            unknown = [
                each for each in rows if each not in {*receiver.results, *self.world.unread_results}
            ]
            self.objects.release(process, [], unknown)
            return
        assert kind == messages.Located
        for identity, result, _ticket in rows:
            receiver.awaited.discard(identity)
            receiver.locations[identity] = result

    def perform(self) -> None:
        """Run the end of one event loop iteration."""
        self.cluster.remote_objects.handle_transfer_events()
        self.cluster.remote_objects.flush_acks()
        while self.objects.commands:
            perform_objects(self)  # type: ignore[arg-type]
        self.objects.check()
        self.cluster.remote_objects.barrier.check()


class NodesWorld:
    """The three nodes and their links."""

    def __init__(self) -> None:
        self.links: dict[tuple[bytes, bytes], deque[tuple[bytes, list[Any]]]] = {}
        self.nodes = {node.node_id: node for node in (Node(self, name) for name in NAMES)}
        self.dead: set[bytes] = set()
        self.unreleased: list[tuple[bytes, bytes]] = []
        self.primary: dict[bytes, bytes] = {}
        """The node that created each object in shared memory."""
        self.unread_results: dict[bytes, tuple[bytes, bytes]] = {}
        """The worker and the caller of each result that the caller has not read yet."""
        self.link_broke = False
        """Whether a link has broken, which may have dropped references between its nodes."""
        self.maybe_lost: set[bytes] = set()
        """Objects that may have been lost with a node."""
        for one in self.nodes.values():
            for other in self.nodes.values():
                if one is not other:
                    self.join(one, other.node_id)

    def join(self, node: Node, other: bytes) -> None:
        """Create a link, as the handshake does."""
        node.cluster.members[other] = Member(other, "", SimpleNamespace(hostname=""), other)
        node.cluster.remote_objects.node_joined(other, BulkPort("", other + b"12345678"), b"")

    def process(self, identity: bytes) -> Process:
        return self.nodes[node_of(identity)].processes[identity]

    @property
    def living(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.node_id not in self.dead]

    # -- message delivery ------------------------------------------------------------------------

    def deliver(self, source: bytes, receiver: bytes) -> bool:
        """Deliver the oldest message of one link."""
        waiting = self.links.get((source, receiver))
        if not waiting:
            return False
        header, payloads = waiting.popleft()
        if receiver not in self.dead:
            cluster = self.nodes[receiver].cluster
            cluster.dispatcher.handle(Sender(source, Role.NODE, b"", "", b""), header, [*payloads])
            assert not cluster.members.refused
        return True

    def read(self, identity: bytes) -> bool:
        """Let a process read its oldest message."""
        process = self.process(identity)
        if not process.mailbox:
            return False
        kind, source, subject, contained = process.mailbox.popleft()
        if kind == "give":
            self.add_ref(identity, subject)
            self.send_message(identity, source, "thanks", subject)
        elif kind == "thanks":
            process.unacked -= Counter({(subject, source): 1})
        elif kind == "result":
            process.results[subject] = contained
            del self.unread_results[subject]
        return True

    def send_message(
        self, source: bytes, to: bytes, kind: str, subject: bytes, held: Any = ()
    ) -> None:
        """Send a message between processes, through both nodes if they differ."""
        body = [kind, source, subject, list(held)]
        if node_of(source) == node_of(to):
            self.process(to).mailbox.append(body)
            return
        cluster = self.nodes[node_of(source)].cluster
        sealed = seal(to, source, [packb(body)])
        process: Any = self.process(source)
        cluster.relays.forward(process, [encode(messages.Forward(each)) for each in sealed])

    def pull(self, node: Node, identity: bytes) -> None:
        """Complete a pull from the first source that has the object, or fail it."""
        wanted: Any = node.cluster.remote_objects.bulk
        _nbytes, sources = wanted.wanted.pop(identity)
        for peer in sources:
            source = self.nodes[node_of(peer[:8])]
            if source.node_id in self.dead:
                continue
            bulk: Any = source.cluster.remote_objects.bulk
            bulk.answers.pop(identity, None)
            bulk.queue.append(commands.Locate(identity, NBYTES))
            source.perform()
            offset = bulk.answers.pop(identity, None)
            if offset is None:
                continue
            assert source.store.objects[offset] == identity, "another object's bytes are being sent"
            bulk.queue.append(commands.Unpin(identity, offset))
            source.perform()
            self._arrive(node, identity)
            return
        bulk = node.cluster.remote_objects.bulk
        bulk.queue.append(commands.Failed(identity, "nobody has it"))

    def _arrive(self, node: Node, identity: bytes) -> None:
        bulk: Any = node.cluster.remote_objects.bulk
        node.store.filling = identity
        bulk.queue.append(commands.Allocate(1, identity, NBYTES, Purpose.GET))
        node.cluster.remote_objects.handle_transfer_events()
        bulk.queue.append(commands.Arrived(identity, bulk.given.pop(), NBYTES, pinned=False))

    def settle(self, slow: tuple[bytes, bytes] | None = None) -> None:
        """Deliver all messages in flight, except those on the slow link."""
        moved = True
        while moved:
            moved = False
            for link in list(self.links):
                while link != slow and self.deliver(*link):
                    moved = True
            for node in self.living:
                node.perform()
                for identity in node.processes:
                    while self.read(identity):
                        moved = True
                bulk: Any = node.cluster.remote_objects.bulk
                for identity in list(bulk.wanted):
                    self.pull(node, identity)
                    moved = True
                node.perform()
            moved = moved or any(each for link, each in self.links.items() if link != slow)

    # -- process actions -------------------------------------------------------------------------

    def new_id(self, owner: bytes) -> bytes:
        process = self.process(owner)
        process.numbers += 1
        return object_id(owner, process.numbers)

    def put(self, owner: bytes, contained: list[bytes], *, large: bool) -> bytes:
        """Create an object and share its reference."""
        identity = self.new_id(owner)
        node = self.nodes[node_of(owner)]
        if large:
            offset = node.store.place(identity)
            self.primary[identity] = node.node_id
            node.objects.register(owner, identity, offset, NBYTES, contained, owner)
            self.process(owner).results[identity] = contained
        else:
            node.objects.share(owner, identity, PLAIN, contained, first=True)
            self.process(owner).held.add(identity)
        return identity

    def compute(
        self, worker: bytes, caller: bytes, contained: list[bytes], *, large: bool
    ) -> bytes:
        """Make a worker produce a result for the caller that contains the given references."""
        identity = self.new_id(caller)
        node = self.nodes[node_of(worker)]
        if large:
            offset = node.store.place(identity)
            self.primary[identity] = node.node_id
            node.objects.register(worker, identity, offset, NBYTES, contained, caller)
        else:
            node.objects.register_inline_result(worker, identity, contained)
        self.unread_results[identity] = worker, caller
        self.send_message(worker, caller, "result", identity, contained)
        return identity

    def add_ref(self, identity: bytes, subject: bytes) -> None:
        """Register a reference that a process has unpickled."""
        process = self.process(identity)
        if subject not in process.held:
            process.held.add(subject)
            self.nodes[node_of(identity)].objects.add_refs(identity, [subject])

    def send_ref(self, giver: bytes, receiver: bytes, subject: bytes) -> None:
        """Send a reference. The sender keeps it until the receiver acknowledges it."""
        self.process(giver).unacked[subject, receiver] += 1
        self.send_message(giver, receiver, "give", subject)

    def drop(self, identity: bytes, subject: bytes) -> None:
        """Release all of a process's references to an object."""
        process = self.process(identity)
        node = self.nodes[node_of(identity)]
        units = [(subject, 1)] if subject in process.held else []
        results = [subject] if subject in process.results else []
        process.held.discard(subject)
        process.results.pop(subject, None)
        node.objects.release(identity, units, results)

    def locate(self, identity: bytes, subject: bytes) -> None:
        """Request the object's value."""
        self.process(identity).awaited.add(subject)
        self.nodes[node_of(identity)].objects.locate(identity, [subject])

    # -- deaths ----------------------------------------------------------------------------------

    def kill(self, victim: bytes) -> None:
        """Kill a node. Messages that it has sent may still arrive."""
        self.dead.add(victim)
        for node in self.living:
            for process in node.processes.values():
                self.maybe_lost.update(self._taken(process, victim))

    def _taken(self, process: Process, victim: bytes) -> set[bytes]:
        return {
            each
            for each in process.held | process.results.keys()
            if node_of(each) == victim or self.primary.get(each) == victim
        }

    def notice(self, node: Node, victim: bytes) -> None:
        """Notify a node of the victim's death. No more messages arrive from the victim."""
        self._lose(node, victim)
        # The test decides when to release the victim's references.
        node.cluster.remote_objects._dying.clear()
        self.unreleased.append((node.node_id, victim))

    def publish_nodes(self) -> None:
        """Give each node the GCS's node table."""
        rows = [NodeRow(each, 1, "", alive=True) for each in self.nodes]
        for node in self.nodes.values():
            node.cluster.membership.table_read(rows, 0.0)
            node.cluster.membership.commands.clear()

    def declare(self, node: Node, victim: bytes, heir: bytes) -> None:
        """Make the GCS notify a node of the victim's death and its successor."""
        membership, takeovers = (
            node.cluster.membership,
            node.cluster.remote_objects.ownership_transfer,
        )
        membership.table_changed(NodeRow(victim, 1, "", alive=False, successor=heir), 0.0)
        if victim in node.cluster.members:
            self.notice(node, victim)
        commands, membership.commands = membership.commands, []
        if any(isinstance(each, TakeOver) for each in commands):
            takeovers.begin_failover()
        takeovers.tick()

    def break_link(self, one: Node, other: Node) -> None:
        """Break the connection between two nodes and reconnect them."""
        self.link_broke = True
        for node, peer in ((one, other), (other, one)):
            self._lose(node, peer.node_id)
        for node, peer in ((one, other), (other, one)):
            self.join(node, peer.node_id)

    def _lose(self, node: Node, victim: bytes) -> None:
        self.links.pop((victim, node.node_id), None)
        self.links.pop((node.node_id, victim), None)
        node.cluster.members.pop(victim)
        node.cluster.remote_objects.node_lost(victim)
        for subject, (worker, caller) in list(self.unread_results.items()):
            arrived = any(mail[2] == subject for mail in self.process(caller).mailbox)
            if node_of(caller) == node.node_id and node_of(worker) == victim and not arrived:
                # The caller's session learns of the worker's death and releases its possible
                # result.
                del self.unread_results[subject]
                node.objects.release(caller, [], [subject])
        for process in node.processes.values():
            for lent, to in list(process.unacked):
                if node_of(to) == victim:
                    del process.unacked[lent, to]

    def release_dead(self) -> None:
        """Deliver all messages in flight, then release the references of dead nodes."""
        self.settle()
        for node, victim in self.unreleased:
            if node not in self.dead:
                self.nodes[node].objects.process_died(victim)
        self.unreleased.clear()

    # -- invariants ------------------------------------------------------------------------------

    def check(self) -> None:
        """Assert that every referenced object still exists."""
        if self.link_broke:
            return
        for node in self.living:
            for process in node.processes.values():
                for identity in (process.held | process.results.keys()) - self.maybe_lost:
                    self._check_exists(process, identity)

    def _check_exists(self, process: Process, identity: bytes) -> None:
        owner_node = self.nodes[node_of(identity)]
        if (
            owner_node.node_id in self.dead
            or self.primary.get(identity, owner_node.node_id) in self.dead
        ):
            return
        entry = owner_node.objects.entries.get(identity)
        who = f"{identity.hex()}, which {process.process_id.hex()} has"
        assert entry is not None, f"{who}, was freed"
        assert entry.known, f"{who}, was freed and is referenced again"
        where = self.primary.get(identity)
        if where is not None:
            # A draining node may have moved the object to the owner node.
            places = {where, node_of(identity)} - self.dead
            result = [self.nodes[place].store.objects.values() for place in places]
            assert any(identity in values for values in result), f"{who}: its value is gone"

    def finish(self) -> None:
        """Release all references and assert that nothing leaks."""
        for victim in self.dead:
            for node in self.living:
                if victim in node.cluster.members:
                    self.notice(node, victim)
        self.release_dead()
        for node in self.living:
            for identity, process in node.processes.items():
                assert not process.awaited, "a process waits forever"
                assert not process.unacked, "a process waits forever for an acknowledgement"
                for subject in process.held | process.results.keys():
                    self.drop(identity, subject)
        self.settle()
        for node in self.living:
            left = {
                identity.hex(): entry.holders for identity, entry in node.objects.entries.items()
            }
            assert not left, f"{node.node_id!r} keeps {left}"
            assert not node.store.objects, f"{node.node_id!r} leaks extents"
            assert not any(node.store.pins.values())
            assert node.cluster.remote_objects.barrier.is_open, "the borrow barrier never opens"


def has_value(result: bytes) -> bool:
    """Return whether a location reply contains a value rather than an error."""
    return result == PLAIN or result[0] == outcome.STORED
