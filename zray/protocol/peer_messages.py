"""The messages between nodes; messages.py has those within a node.

The peer link is ZeroMQ over TCP with CURVE, as a stream of packets that resumes after a reconnect.
Each lane is ordered for each pair of nodes. A node that acts on behalf of its processes is a client
of the other node, so some messages have the kind and the fields of their local namesakes.

A message names the roles that may send it and the ids that it may contain, and
brokers/peers/validation.py enforces both. Its handler is registered with Members.on().
"""

from collections.abc import Collection, Iterable
from typing import Annotated, Any, ClassVar, Literal

from msgspec import Meta, Struct, field

from . import messages, outcome
from .codec import Message, Row, convert, kind_of
from .fields import (
    LABELS_MAX,
    ActorId,
    Amounts,
    AttemptId,
    CallerId,
    CodeId,
    Count,
    CountOrMinusOne,
    GroupId,
    JobId,
    NodeId,
    ObjectId,
    ProcessId,
    Seconds,
)
from .ids import JOB_VARIABLE, PROCESS_ID_BYTES, node_of
from .journal_records import Holder
from .limits import LINK_ID_BYTES
from .link_packets import Lane
from .purposes import Purpose
from .roles import Role
from .rows import ActorAge, ActorStatus, CallsToKeep, MethodCall
from .specs import check_actor_spec
from .version import HANDSHAKE_VERSION, Release, own_release

OwnedNodes = Collection[NodeId]
"""A node and the dead nodes that it has taken over."""
NodeState = Literal["ALIVE", "DRAINING", "DEAD"]
GroupOperation = Literal["PREPARE", "COMMIT", "CANCEL", "UNDO", "REMOVE"]

_NODES = frozenset((Role.NODE,))
_NODES_AND_CLIENTS = frozenset((Role.NODE, Role.CLIENT))
_ALL = frozenset(Role)
_UNLIMITED = 1 << 31
_STORED, _WITH_REFS = bytes((outcome.STORED,)), bytes((outcome.WITH_REFS,))

_TCP = r"tcp://(\[[0-9A-Fa-f:.%a-z]+\]|[0-9A-Za-z._-]+):[0-9]{1,5}"
_Address = Annotated[str, Meta(max_length=300, pattern=rf"\A{_TCP}\Z")]
_Leader = Annotated[str, Meta(max_length=300, pattern=rf"\A({_TCP})?\Z")]
_Certificate = Annotated[bytes, Meta(max_length=4096)]


class PeerMessage(Message):
    """The base of the messages on a peer link."""

    senders: ClassVar[frozenset[Role]] = _NODES
    payloads: ClassVar[tuple[int, int]] = (0, 0)
    """The minimum and the maximum number of frames after the header."""
    uses_barrier: ClassVar[bool] = True
    """Whether the message waits until earlier ADD_REF messages are acknowledged, because it may
    cause its receiver to release a reference."""
    lane: ClassVar[Lane] = Lane.WORK
    """A message that does not use the barrier may overtake others on another lane."""

    def check(self) -> None:
        """Raise ValueError if a field breaks a rule that its type cannot express.

        Only the receiver calls this. In __post_init__, a malformed value from a local process would
        end the node that passes the value on.
        """

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        """Return whether the message names only ids that its sender may name to this receiver."""
        return True

    def is_allowed_from(self, client: NodeId) -> bool:
        """Return whether the message passes the additional check for clients and gateways."""
        return True


class Request(PeerMessage, kw_only=True):
    """The base of the messages that get a Reply. Members.request() sets the id."""

    request: Count = 0


class Reply(PeerMessage, kw_only=True):
    """The base of the replies, which repeat the id of their Request."""

    request: Count = 0


class Refused(Reply, tag=225, kw_only=True):
    """Replaces the reply to a request that the sender could not handle."""

    senders = _ALL
    error: str


# -- records inside messages -----------------------------------------------------------------------


class LoadReport(Row):
    """The load of one node. brokers/resources/load_table.py describes the fields."""

    node: NodeId
    incarnation: Count
    revision: Count
    total: Amounts
    available: Amounts
    labels: Annotated[dict[str, str], Meta(max_length=LABELS_MAX)]
    queue_tasks: Count
    wait_us: Count
    store_bytes: Count
    store_bytes_max: Count
    state: NodeState
    python: Annotated[str, Meta(max_length=16)]
    devices: dict[str, tuple[Count, ...]] = field(default_factory=dict)
    reclaimable: Amounts = field(default_factory=dict)
    jobs: tuple[str, ...] = ()


class Location(Row):
    """An object's outcome, or else its size and the nodes that have a copy or are pulling one."""

    object: ObjectId
    outcome: bytes | None
    nbytes: CountOrMinusOne
    sources: list[NodeId]
    attempt: AttemptId = b""


class BulkPort(Row):
    """The address of a node's object transfer port, and the node's name there.

    Attributes:
        lanes: its transfer_lanes.
        plain_port: the number of its plain port on the same host, or 0 if it encrypts all objects.
    """

    address: _Address
    name: Annotated[bytes, Meta(min_length=1, max_length=64)]
    lanes: Annotated[int, Meta(ge=1)] = 1
    plain_port: Annotated[int, Meta(ge=0, le=65535)] = 0


class NodeDetails(Struct):
    """A node's description of itself. It is a map, because every release reads some of its keys."""

    node: NodeId
    address: _Address
    to: str
    """The address that the sender has dialled."""
    answers: str
    """The `to` of the LINK_HELLO to which this one replies."""
    gcs: tuple[Count, _Leader, list[_Address]] | None
    role: Role
    incarnation: Count
    losses: list[tuple[NodeId, Count]]
    bulk: BulkPort
    total: Amounts
    load: LoadReport
    directory: str
    hostname: str
    labels: dict[str, str]
    journals: Holder | None = None
    release: Release = field(default_factory=own_release)
    bootstrap: list[_Address] = field(default_factory=list)
    """The initial voters, if the sender has no GCS tables and knows of no cluster."""


class _JobDetails(Struct):
    """The keys on which a node relies. It passes the other keys on to its workers."""

    job: JobId
    cwd: str | None
    path: list[str]


def _node_of_job(job: str) -> NodeId:
    return node_of(bytes.fromhex(job))


def _check_nodes(nodes: Iterable[bytes]) -> None:
    for node in nodes:
        if len(node) != PROCESS_ID_BYTES or node_of(node) != node:
            raise ValueError("a node id is malformed")


def _check_outcome(result: bytes | None) -> None:
    """Reject an outcome from another node that points into this node's shared memory."""
    if result is not None and result[:1] == _WITH_REFS:
        try:
            _refs, inner = convert(outcome.split_refs(result), tuple[list[ObjectId], bytes])
            result = bytes(inner)
        except Exception as error:  # msgpack raises a dozen types for malformed input.
            raise ValueError(f"an outcome is malformed: {error}") from None
        if result[:1] in (b"", _WITH_REFS):
            raise ValueError("an outcome has references but no value")
    if result is not None and result[:1] == _STORED:
        raise ValueError("an outcome points into the receiver's shared memory")


# -- the link --------------------------------------------------------------------------------------


class LinkHello(PeerMessage, tag=HANDSHAKE_VERSION, kw_only=True):
    """The handshake, the first message on a link: the sender's id, addresses and resources.

    Its header is [version, 112, 0, details] in every release, so that a node of another release can
    report a mismatch. The version stays 5, and details has the sender's range of versions.
    """

    senders = _ALL
    marker: Literal[112] = 112
    reserved: Literal[0] = 0
    details: NodeDetails

    def check(self) -> None:
        _check_nodes([self.details.node])

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return self.details.node in sender


class Relay(PeerMessage, tag=114):
    """Messages from the sender's processes to the receiver's processes, in order."""

    senders = _ALL
    payload = "envelopes (zray/protocol/relay.py)"
    payloads = (1, _UNLIMITED)


class Transfer(PeerMessage, tag=210):
    """A message of the object transfer, from a sender that has no connection to the receiver's
    transfer port.
    """

    senders = _ALL
    uses_barrier = False
    lane = Lane.TRANSFER
    payload = "a chunk"
    payloads = (0, 1)
    header: bytes


# -- spillback -------------------------------------------------------------------------------------


class Offer(PeerMessage, tag=156):
    """The sender is idle while the receiver has queued work.

    load is the sender's load report, which the receiver may follow with REQUEST_WORKER.
    """

    uses_barrier = False
    load: LoadReport

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return self.load.node in sender


class OwnedJob(PeerMessage, tag=147):
    """Precedes a REQUEST_WORKER for work that outlives its driver, with the actor that owns the
    work and the job's import path.

    The driver's node and the GCS may have forgotten the job.
    """

    uses_barrier = False
    owner: ActorId | None
    job: dict[str, Any]

    def check(self) -> None:
        convert(self.job, _JobDetails)


class RequestWorker(PeerMessage, tag=115):
    """Spillback: requests a remote lease on a worker with these resources, for a job of the sender.

    placement is the resources that must be free. If may_queue is true, the request may wait for a
    second, or with is_standing for as long as tasks hold what it needs. If was_lost is true, the
    task has run before and may use the resources of blocked tasks. replaces is the dead worker
    whose resources the receiver has kept for a restarting actor. queued_s is the age of the oldest
    task that waits for the worker. Without it, the tasks count as older than every waiting actor.
    is_awaited says that the program needs its actor now, which bounds the actor's wait for tasks.
    """

    senders = _NODES_AND_CLIENTS
    request: Count
    placement: Amounts
    resources: Amounts
    environment: tuple[tuple[str, str], ...]
    for_actor: bool
    may_queue: bool
    was_lost: bool
    is_standing: bool = False
    replaces: ProcessId | None = None
    queued_s: Seconds | None = None
    is_awaited: bool = False

    def is_allowed_from(self, client: NodeId) -> bool:
        # A worker of another job has that job's modules and memory.
        jobs = (value for name, value in self.environment if name == JOB_VARIABLE)
        return all(_node_of_job(job) == client for job in jobs)


class WorkerGranted(PeerMessage, tag=116):
    """Grants a remote lease: this worker now takes its work from the receiver.

    If worker is null, the sender has none to spare, and load is its current load report.
    A grant for an actor in a placement group has that report too.
    """

    request: Count
    worker: ProcessId | None
    pid: Count
    gpus: tuple[str, ...]
    load: LoadReport | None

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return (self.worker is None or node_of(self.worker) in sender) and (
            self.load is None or self.load.node in sender
        )


class WithdrawRequest(PeerMessage, tag=218):
    """The sender no longer needs a standing REQUEST_WORKER. There is no reply."""

    senders = _NODES_AND_CLIENTS
    request: Count


class ReturnWorker(PeerMessage, tag=117):
    """Returns an idle worker to its node. If spent is true, the worker must not be reused."""

    senders = _NODES_AND_CLIENTS
    worker: ProcessId
    spent: bool

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.worker) in receiver


class RevokeWorker(PeerMessage, tag=118):
    """Asks for the worker back once it is idle.

    If if_idle is true, the receiver may keep a busy worker.
    """

    worker: ProcessId
    if_idle: bool

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.worker) in sender


class ToWorker(PeerMessage, tag=119):
    """A message for the transport of a worker that the sender has leased."""

    senders = _NODES_AND_CLIENTS
    payload = "header and payloads"
    payloads = (1, _UNLIMITED)
    worker: ProcessId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.worker) in receiver


class ControlWorker(PeerMessage, tag=120):
    """A message for the control channel of a worker that the sender has leased."""

    senders = _NODES_AND_CLIENTS
    worker: ProcessId
    packed: bytes

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.worker) in receiver


class CancelAtWorker(PeerMessage, tag=159):
    """Cancels a task or call that a process of the sender has submitted.

    The sender needs no lease on the worker, because any node may call an actor.
    """

    senders = _ALL
    worker: ProcessId
    client: ProcessId
    first: Count
    item: Count
    recursive: bool
    is_implicit: bool = False

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.worker) in receiver and node_of(self.client) in sender


class KillWorker(PeerMessage, tag=121):
    """Kills a leased worker."""

    senders = _NODES_AND_CLIENTS
    worker: ProcessId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.worker) in receiver


class FromWorker(PeerMessage, tag=122):
    """A progress report that a worker leased to the receiver has sent to its own node."""

    worker: ProcessId
    packed: bytes

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.worker) in sender


class WorkerDied(PeerMessage, tag=123):
    """A worker leased to the receiver has died.

    started has the last call that had started, by actor and caller, or is null if that is unknown.
    If lacks_memory is true, the node killed the worker under memory pressure, and its task does not
    lose a retry. If is_kept is true, the sender keeps the resources of the worker's actor until the
    receiver replaces or returns the worker.
    """

    worker: ProcessId
    reason: str
    started: dict[ActorId, dict[ProcessId, Count]] | None
    lacks_memory: bool
    is_kept: bool = False

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.worker) in sender


class ProbeWorker(PeerMessage, tag=151):
    """A worker that the sender has leased is unresponsive: the receiver checks its process."""

    senders = _NODES_AND_CLIENTS
    worker: ProcessId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.worker) in receiver


class Stopped(PeerMessage, tag=152):
    """The worker's process is stopped, so its unstarted tasks may run on other workers."""

    worker: ProcessId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.worker) in sender


# -- actors ----------------------------------------------------------------------------------------


class WatchActor(PeerMessage, tag=kind_of(messages.WatchActor)):
    """Subscribes the sender to the ACTOR_STATE of an actor of the receiver.

    has_sent_all is always false, because a creator asks its own node.
    """

    senders = _ALL
    actor: ActorId
    has_sent_all: bool = False

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.actor) in receiver


class KillActor(PeerMessage, tag=kind_of(messages.KillActor)):
    """Kills an actor of the receiver."""

    senders = _NODES_AND_CLIENTS
    actor: ActorId
    no_restart: bool
    deletes_state: bool = False

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.actor) in receiver


class ActorState(PeerMessage, tag=kind_of(messages.ActorState)):
    """The states of the sender's actors, which the receiver passes on to their watchers."""

    senders = _NODES_AND_CLIENTS
    states: list[ActorStatus]

    def check(self) -> None:
        for each in self.states:
            _check_outcome(each.cause)
            _check_outcome(each.crash.error if each.crash else None)

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return all(node_of(each.actor) in sender for each in self.states)


class ProcessDied(PeerMessage, tag=kind_of(messages.ProcessDied)):
    """The worker of a watched actor has died, and the receiver tells the watchers."""

    senders = _NODES_AND_CLIENTS
    process: ProcessId
    reason: str

    def is_allowed_from(self, client: NodeId) -> bool:
        return node_of(self.process) == client


class ActorRequest(Request, tag=157, kw_only=True):
    """Asks whether an actor of the receiver is alive.

    The reply, ACTOR_REPLY, waits until no termination of the actor is in progress.
    """

    senders = _ALL
    actor: ActorId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.actor) in receiver


class ActorReply(Reply, tag=158, kw_only=True):
    """The number of incarnations that the actor has had; the current one continues while the
    receiver holds a reference.

    0 means that the actor is dead and its name is free. error is empty unless the request failed.
    """

    senders = _NODES_AND_CLIENTS
    incarnations: Count = 0
    error: str = ""


class HandOver(Request, tag=236, kw_only=True):
    """Asks the receiver to keep the calls of a remote driver that is about to exit.

    objects has the [object, nested references] that end with the sender. The receiver copies them
    before it sends HAND_OVER_REPLY.
    """

    senders = _ALL
    caller: ProcessId
    batch: CallsToKeep
    objects: list[tuple[ObjectId, list[ObjectId]]]

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        own = (self.caller, *(each for each, _nested in self.objects))
        return all(node_of(each) in sender for each in own)


class HandOverReply(Reply, tag=237, kw_only=True):
    """error is empty if the sender keeps the calls. With is_full, a later request may succeed."""

    senders = _NODES_AND_CLIENTS  # A client keeps the calls to the objects that its program serves.
    error: str = ""
    is_full: bool = False


class KeptCalls(PeerMessage, tag=238):
    """Calls that the sender keeps for an exited caller, for a worker of the receiver."""

    worker: ProcessId
    caller: ProcessId
    incarnation: Count
    calls: list[MethodCall]

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.worker) in receiver


class CallsAnswered(PeerMessage, tag=kind_of(messages.CallsAnswered)):
    """The report of a worker of the sender about calls that the receiver keeps."""

    keeper: NodeId
    caller: ProcessId
    numbers: list[Count]
    read: ActorId | None = None

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return self.keeper in receiver


class FindHeld(Request, tag=228, kw_only=True):
    """Asks which of these processes and actors may still call, as far as the receiver knows."""

    senders = _ALL
    ids: list[CallerId]


class Held(Reply, tag=229, kw_only=True):
    """The reply to FIND_HELD: the ids that are alive, or whose calls the sender keeps."""

    senders = _ALL
    ids: list[CallerId]


class RequestLink(Request, tag=241, kw_only=True):
    """Asks for a direct link between two processes. certificate is that of the sender."""

    caller: ProcessId
    callee: ProcessId
    label: Annotated[bytes, Meta(max_length=64)]
    certificate: _Certificate

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.caller) in sender and node_of(self.callee) in receiver


class LinkGranted(Reply, tag=242, kw_only=True):
    """The reply to REQUEST_LINK: the port to dial, and its ticket, which is empty in a refusal."""

    ticket: Annotated[bytes, Meta(max_length=LINK_ID_BYTES)] = b""
    port: Annotated[int, Meta(ge=0, le=65535)] = 0
    certificate: _Certificate = b""


class RenewActorLease(PeerMessage, tag=153):
    """Asks to renew the lease under which the sender's workers run the receiver's actors.

    stamp is the sender's clock, in seconds.
    """

    uses_barrier = False
    lane = Lane.LEASE
    stamp: Seconds


class ActorLeaseRenewed(PeerMessage, tag=154):
    """Renews the lease for lease_s, counted from the request.

    After that, the actors are paused until the next renewal.
    """

    senders = _NODES_AND_CLIENTS  # A driver's own node owns the actors that the driver creates.
    uses_barrier = False
    lane = Lane.LEASE
    stamp: Seconds
    lease_s: Seconds


class WorkersExited(PeerMessage, tag=155):
    """All workers of the sender are dead, so the receiver may restart their actors."""

    uses_barrier = False


class ReplicateActor(PeerMessage, tag=185):
    """Replicates the spec and current state of an actor to the successor, which takes it over if
    the sender dies.

    worker is the [id, pid] of a worker in which the actor may survive. journal_at is the node that
    has its journal. job has the job's import path. If is_moving is true, a restart at the failover
    uses up none of restarts_left.
    """

    actor: ActorId
    owner: ProcessId
    class_id: bytes
    options: dict[str, Any]
    arguments: bytes
    incarnation: Count
    restarts_left: CountOrMinusOne
    worker: tuple[ProcessId, Count] | None
    journal_at: bytes
    job: dict[str, Any] | None
    is_moving: bool = False
    age: ActorAge | None = None

    def check(self) -> None:
        check_actor_spec(self.options)
        if self.journal_at:
            _check_nodes([self.journal_at])
        if self.job is not None:
            convert(self.job, _JobDetails)


class ForgetActor(PeerMessage, tag=186):
    """The replicated actor is dead or will not restart."""

    actor: ActorId


class FailoverWorkers(PeerMessage, tag=188):
    """The sender has taken over this dead node.

    The actors in these workers of the receiver continue under the sender, and the dead node's other
    remote leases end.
    """

    uses_barrier = False
    dead_node: NodeId
    workers: list[ProcessId]

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return self.dead_node in sender and all(node_of(each) in receiver for each in self.workers)


# -- journals --------------------------------------------------------------------------------------


class JournalData(PeerMessage):
    """The base of the messages that carry a part of a journal (zray/journal/journal_files.py)."""

    payload = "data and first page"
    payloads = (2, 2)
    actor: ActorId
    file: Count
    is_first: bool
    start: Count
    done: Count
    started: Count
    change: Count
    """A DatabaseChange, if the part has or commits pages of a shard's key database."""
    numbers: list[Count]
    """The numbers of those pages."""


class ReplicateJournal(PeerMessage, tag=190):
    """Asks the executing node to replicate the journal of this actor of the sender now, and again
    whenever the actor's owner node changes.
    """

    senders = _NODES_AND_CLIENTS
    actor: ActorId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.actor) in sender


class JournalPart(JournalData, tag=182):
    """Replicates the new part of an actor's journal, either to the actor's owner node or from the
    owner node to its successor.

    The journal's first page commits the part. The handler checks that the actor runs on the sender.
    """


class JournalPartAck(PeerMessage, tag=183):
    """Acknowledges a journal part with the end offset and the call counts of the sender's
    replica."""

    senders = _NODES_AND_CLIENTS
    actor: ActorId
    file: Count
    end: Count
    done: Count
    started: Count

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.actor) in (*sender, *receiver)


class JournalRefused(PeerMessage, tag=187):
    """The sender could not write the latest part of this actor's journal.

    The receiver retries later.
    """

    senders = _NODES_AND_CLIENTS
    actor: ActorId
    reason: str

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.actor) in (*sender, *receiver)


class JournalRestore(JournalData, tag=184):
    """Sends part of an actor's journal to the node on which the actor will restart."""

    senders = _NODES_AND_CLIENTS

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.actor) in sender


class JournalRestored(PeerMessage, tag=193):
    """Confirms the last part of JOURNAL_RESTORE.

    Only now may a restart rely on the sender's copy.
    """

    senders = _NODES_AND_CLIENTS
    actor: ActorId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.actor) in receiver


class JournalDelete(PeerMessage, tag=181):
    """This actor of the sender has ended, so the receiver may delete its journal."""

    senders = _NODES_AND_CLIENTS
    actor: ActorId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.actor) in sender


class LinkJournal(Request, tag=191, kw_only=True):
    """Asks the receiver to verify the journal of the record's previous actor, and to link it to the
    id of this actor of the sender.
    """

    actor: ActorId
    catalog: str
    record: bytes

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.actor) in sender


class FetchJournal(Request, tag=194, kw_only=True):
    """Asks for the receiver's copy of a journal, because the sender's is damaged.

    is_primary says that the actor has last run on the receiver. The handler checks that the sender
    owns or runs the actor.
    """

    actor: ActorId
    is_primary: bool


class JournalCopy(JournalData, tag=195):
    """A part of the journal that the receiver has asked the sender for with FETCH_JOURNAL."""


class CompareJournal(Request, tag=204, kw_only=True):
    """Asks how far the receiver's copy of a record's journal goes, before a claim of another."""

    record: bytes


class JournalCompared(Reply, tag=205, kw_only=True):
    """The number of calls in the copy, or 0 if that is damaged or missing.

    is_ahead means that the sender has the journal of a later actor than the record's.
    """

    calls: Count
    is_ahead: bool


class JournalLinked(Reply, tag=192, kw_only=True):
    """The reply to LINK_JOURNAL and FETCH_JOURNAL. The error is empty if the journal is ready."""

    error: str


# -- objects ---------------------------------------------------------------------------------------


class AddRef(PeerMessage, tag=kind_of(messages.AddRef)):
    """Adds a reference of the sending node to each object. The flags have no effect on a link."""

    senders = _ALL
    uses_barrier = False
    objects: list[ObjectId]
    certain: bool = False
    for_task: bool = False

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return all(node_of(each) in receiver for each in self.objects)


class AddRefAck(PeerMessage, tag=129):
    """Acknowledges this many more ADD_REF messages."""

    senders = _ALL
    uses_barrier = False
    count: Count


class RemoveRef(PeerMessage, tag=kind_of(messages.RemoveRef)):
    """Releases references of the sending node."""

    senders = _ALL
    deltas: list[tuple[ObjectId, Count]]
    results: list[ObjectId]

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return all(node_of(each) in (*sender, *receiver) for each, _count in self.deltas)


class StoredAt(PeerMessage, tag=126):
    """The sender stores an object for a process of the receiver, until the receiver sends
    REMOVE_REF.

    If nbytes is -1, the sender only holds the references nested in the value. They are in
    contained, and the receiver holds them too, because the value outlives the sender.
    is_contested means that the sender has other values of the object too, and sends none before
    ACCEPT.
    """

    senders = _NODES_AND_CLIENTS  # A program that serves objects stores results too.
    object: ObjectId
    nbytes: CountOrMinusOne
    holder: ProcessId
    contained: tuple[ObjectId, ...] = ()
    attempt: AttemptId = b""
    is_contested: bool = False

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.object) in receiver


class Accept(PeerMessage, tag=kind_of(messages.Accept)):
    """From the owner node, the attempt whose value counts; it is empty for an inline outcome.

    To the owner node, the attempt that a restarted actor has found in its journal. The flag has no
    effect on a link.
    """

    senders = _ALL
    uses_barrier = False
    object: ObjectId
    attempt: AttemptId
    is_shared: bool = False

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.object) in (*sender, *receiver)


class LocateRemote(PeerMessage, tag=127):
    """Asks the owner node for locations.

    It sends LOCATE_REPLY once an object exists. purpose is as in LOCATE.
    """

    senders = _ALL
    uses_barrier = False
    objects: list[ObjectId]
    purpose: Purpose

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return all(node_of(each) in receiver for each in self.objects)


class LocateReply(PeerMessage, tag=128):
    """The reply to LOCATE_REMOTE."""

    senders = _NODES_AND_CLIENTS
    uses_barrier = False
    payload = "the value of the first object, if the sender has it and it is small enough"
    payloads = (0, 1)
    objects: list[Location]

    def check(self) -> None:
        for each in self.objects:
            _check_outcome(each.outcome)
            _check_nodes(each.sources)

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return all(node_of(each.object) in sender for each in self.objects)


class Value(PeerMessage, tag=189):
    """From the owner node, a request for the value that the receiver stores.

    To the owner node, the reply; without a payload, the value must be pulled.
    """

    senders = _ALL
    uses_barrier = False
    payload = "the value, if it is in memory and the link is not busy"
    payloads = (0, 1)
    object: ObjectId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.object) in (*sender, *receiver)


class Push(PeerMessage, tag=215):
    """A value that a process of the receiver is about to read: a task's argument, or a result.

    The receiver caches it briefly, so that it needs no round trip to fetch the object.
    """

    senders = _NODES_AND_CLIENTS
    uses_barrier = False
    payload = "the value"
    payloads = (1, 1)
    object: ObjectId
    attempt: AttemptId = b""
    """The attempt that stored the value. The owner may accept another."""

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.object) in (*sender, *receiver)


class CopyDropped(PeerMessage, tag=130):
    """The sender has evicted its copies of these objects, or failed to pull them."""

    senders = _ALL
    uses_barrier = False
    objects: list[ObjectId]

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return all(node_of(each) in receiver for each in self.objects)


class Evacuate(PeerMessage, tag=134):
    """The sender is draining and stores these objects of the receiver, each [object, nested
    references].

    The receiver pulls them and then sends REMOVE_REF.
    """

    senders = _NODES  # A driver's own node stores no objects for other nodes.
    objects: list[tuple[ObjectId, list[ObjectId]]]

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return all(node_of(each) in receiver for each, _nested in self.objects)


class Replicate(PeerMessage, tag=141):
    """Asks the receiver to keep a replica of each [object, nested references, inline outcome or
    null if the sender stores the value].

    Either the sender is draining and the receiver is its successor, or the objects must exist on
    two nodes. The objects may belong to any node.
    """

    objects: list[tuple[ObjectId, list[ObjectId], bytes | None]]
    is_leaving: bool

    def check(self) -> None:
        for _object, _nested, result in self.objects:
            _check_outcome(result)


class ReplicateAck(PeerMessage, tag=142):
    """The sender now has replicas of these objects."""

    senders = _NODES_AND_CLIENTS  # A client is the owner node of its calls' results.
    objects: list[ObjectId]

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return all(node_of(each) in (*sender, *receiver) for each in self.objects)


class FailoverBegin(PeerMessage, tag=137):
    """The sender has taken over these dead nodes, and asks for a FAILOVER_REPORT on their
    objects."""

    uses_barrier = False
    dead_nodes: list[NodeId]

    def check(self) -> None:
        _check_nodes(self.dead_nodes)


class FailoverReport(PeerMessage, tag=138):
    """Reports on the objects of these dead nodes.

    Each is [object, whether the sender holds a reference, size of the value that it stores or -1,
    inline outcome or null, attempt]. is_last marks the end of the report.
    """

    senders = _ALL
    uses_barrier = False
    dead_nodes: list[NodeId]
    objects: list[tuple[ObjectId, bool, CountOrMinusOne, bytes | None, AttemptId]]
    is_last: bool

    def check(self) -> None:
        _check_nodes(self.dead_nodes)
        for _id, _is_held, _nbytes, result, _attempt in self.objects:
            _check_outcome(result)

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return all(node_of(each) in self.dead_nodes for each, *_state in self.objects)

    def is_allowed_from(self, client: NodeId) -> bool:
        # Only a node may report a value.
        return all(
            nbytes == -1 and result is None
            for _id, _is_held, nbytes, result, _attempt in self.objects
        )


class FailoverDone(PeerMessage, tag=139):
    """The sender now holds the references that it needs in place of these dead nodes, so the
    receiver may release theirs.
    """

    uses_barrier = False
    dead_nodes: list[NodeId]

    def check(self) -> None:
        _check_nodes(self.dead_nodes)


# -- jobs, code and lineage ------------------------------------------------------------------------


class ProbeConsumer(PeerMessage, tag=209):
    """A worker's generator waits. If its consumer has died, the receiver relays a last CONSUMED."""

    senders = _NODES_AND_CLIENTS
    consumer: ProcessId
    number: Count
    worker: ProcessId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.worker) in sender and node_of(self.consumer) in receiver


class JobEnded(PeerMessage, tag=150):
    """A driver on the sender has exited, so all work of its job ends."""

    senders = _ALL
    job: JobId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return _node_of_job(self.job) in sender


class Output(PeerMessage, tag=140):
    """The output of the sender's workers for a job of the receiver, with lines as in LOG."""

    job: JobId
    lines: list[tuple[str, bool, str]]

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return _node_of_job(self.job) in receiver


class OutputProbe(Request, tag=200, kw_only=True):
    """Asks the receiver to acknowledge the sender's earlier OUTPUT messages."""


class FlushOutput(Request, tag=201, kw_only=True):
    """Asks for the queued lines of a job of the sender, whose driver exits."""

    senders = _ALL
    job: JobId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return _node_of_job(self.job) in sender


class OutputAck(Reply, tag=202, kw_only=True):
    """The reply to OUTPUT_PROBE and to FLUSH_OUTPUT."""

    senders = _ALL


class DeadlockWarning(PeerMessage, tag=212):
    """A warning for a driver of the receiver, or for the job of one of its workers.

    The driver gets it unless an earlier warning had one of the same subjects.
    """

    uses_barrier = False
    caller: ProcessId
    subjects: list[str]
    lines: list[str]

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return node_of(self.caller) in receiver


class CodeRequest(PeerMessage, tag=124):
    """Requests the code of a function that a worker of the sender must run."""

    senders = _NODES_AND_CLIENTS
    uses_barrier = False
    function: CodeId
    job: JobId

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return _node_of_job(self.job) in receiver


class Code(PeerMessage, tag=125):
    """The pickled function or class, and the import path of its job."""

    senders = _NODES_AND_CLIENTS
    uses_barrier = False
    function: CodeId
    code: bytes
    job: dict[str, Any] | None

    def check(self) -> None:
        if self.job is not None:
            convert(self.job, _JobDetails)

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return self.job is None or _node_of_job(self.job["job"]) in sender


class PinCode(PeerMessage, tag=247):
    """Keeps entries of the function table for as long as a job of the receiver."""

    uses_barrier = False
    job: JobId
    code: list[CodeId]

    def is_authorized(self, sender: OwnedNodes, receiver: OwnedNodes) -> bool:
        return _node_of_job(self.job) in receiver


class FindCode(Request, tag=248, kw_only=True):
    """Asks which of these entries of the function table the receiver still needs.

    With callable_only, the receiver need only list the functions that its processes can call.
    """

    uses_barrier = False
    code: list[CodeId]
    search: messages.CodeSearch
    callable_only: bool = False


class CodeFound(Reply, tag=249, kw_only=True):
    """The reply to FIND_CODE."""

    senders = _ALL
    uses_barrier = False
    code: list[CodeId]


class Lineage(PeerMessage, tag=131):
    """Replicates a job's lineage. positions has the start of each blob and the end of the last."""

    uses_barrier = False
    payload = "blobs as they are stored in the lineage log"
    payloads = (0, _UNLIMITED)
    incarnation: Count
    job: JobId
    positions: list[Count]
    bytes_max: Count
    """The sender's size limit for the lineage of a job, which the replica shares."""


class LineageAck(PeerMessage, tag=132):
    """The job's lineage below this position is on the sender's disk."""

    uses_barrier = False
    job: JobId
    position: Count


class LineageEnded(PeerMessage, tag=133):
    """A job of the sender has ended, so the receiver may delete its lineage replica."""

    uses_barrier = False
    incarnation: Count
    job: JobId


# -- placement groups ------------------------------------------------------------------------------


class GroupRequest(PeerMessage, tag=163):
    """Two-phase commit for placement groups: the coordinator sends PREPARE, COMMIT, CANCEL, UNDO or
    REMOVE.

    For PREPARE, bundles lists [bundle, units by resource] pairs, which count towards the share of
    job. If may_wait is true, they wait for their turn instead of being refused.
    """

    senders = _NODES_AND_CLIENTS  # The node that owns the group sends this.
    uses_barrier = False
    what: GroupOperation
    group: GroupId
    attempt: Count
    bundles: list[tuple[Count, Amounts]]
    job: str = ""
    may_wait: bool = False


class GroupReply(PeerMessage, tag=164):
    """The reply to the coordinator: PREPARED, COMMITTED or RELEASED.

    INQUIRED asks for the result of an attempt.
    """

    uses_barrier = False
    what: Literal["PREPARED", "COMMITTED", "RELEASED", "INQUIRED"]
    group: GroupId
    attempt: Count
    ok: bool


class GroupRemoved(PeerMessage, tag=165):
    """A placement group was removed, so its work on the workers leased to the receiver ends now."""

    senders = _NODES_AND_CLIENTS
    uses_barrier = False
    group: GroupId
    reason: str


# -- operation -------------------------------------------------------------------------------------


class Drain(PeerMessage, tag=135):
    """Asks the receiver to leave the cluster within the timeout, once nothing would be lost.

    If force is true, it leaves after the timeout in any case.
    """

    uses_barrier = False
    timeout_s: Seconds
    force: bool


class CancelDriver(PeerMessage, tag=220):
    """Ends a driver of the receiver, or asks the receiver to pass that on to the driver's node."""

    senders = _NODES_AND_CLIENTS
    uses_barrier = False
    job: ProcessId


class Leaving(PeerMessage, tag=136):
    """The sender is draining.

    waits_for describes, in sentences, what still blocks it. null cancels the drain. calls_s is the
    time that the running calls of its actors have left.
    """

    uses_barrier = False
    waits_for: list[str] | None
    calls_s: Seconds = 0.0


class ShardPlace(Row):
    """The place of one shard. It is settled if it runs and its journal has two copies."""

    actor: ActorId
    incarnation: Count
    worker: bytes
    is_moving: bool
    is_settled: bool
    can_restart: bool


class ShardSet(Row):
    """The sender's shards of one KeyedActors, and the nodes that have room for one more."""

    namespace: str
    name: str
    targets: list[NodeId]
    shards: list[ShardPlace]


class ShardReport(PeerMessage, tag=244):
    """Tells the coordinator of the rebalancing where the sender's movable shards are."""

    senders = _NODES_AND_CLIENTS
    uses_barrier = False
    sets: list[ShardSet]


class MoveShard(PeerMessage, tag=245):
    """The coordinator asks a shard's owner node to move that incarnation to a node."""

    uses_barrier = False
    actor: ActorId
    incarnation: Count
    node: NodeId


class Stopping(PeerMessage, tag=169):
    """The sender stops on request, so its departure is no failure."""

    uses_barrier = False


class AclUpdate(PeerMessage, tag=180):
    """The authority's current list of authorized keys (zray/net/acl.py), for a peer with an older
    one.
    """

    senders = _NODES  # Accepted only from the authority's key (brokers/peers/acl_sync.py).
    uses_barrier = False
    acl: Any


class Query(Request, tag=160, kw_only=True):
    """A state query about the receiver: its tasks, its actors, why something is waiting, or a
    log."""

    senders = _ALL
    uses_barrier = False
    what: str
    arguments: dict[str, Any]


class QueryRows(Reply, tag=161, kw_only=True):
    """One page of the reply to QUERY.

    Unless cursor is 0, QUERY_NEXT fetches the next page. The times are from the replying node's
    clock, in seconds since 1970, and are used to estimate clock skew.
    """

    senders = _ALL  # A driver's own node also replies, because tasks wait there.
    uses_barrier = False
    rows: list[Any]
    cursor: Count = 0
    error: str | None = None
    received_at: Seconds
    sent_at: Seconds


class QueryNext(Request, tag=162, kw_only=True):
    """Requests the next page. A node sends pages only on request."""

    senders = _ALL
    uses_barrier = False
    cursor: Count


# -- the GCS ---------------------------------------------------------------------------------------


class GcsRequest(PeerMessage, tag=170):
    """Carries a frame of the sender's GCS session to the node of the GCS leader.

    nbytes is the size of the frame, and offset is the position of this fragment.
    """

    senders = _ALL  # brokers/gcs/permissions.py authorizes each command.
    uses_barrier = False
    payload = "a fragment of the frame (brokers/gcs/wire.py)"
    payloads = (1, 1)
    offset: Count
    nbytes: Count


class GcsReply(PeerMessage, tag=171):
    """Carries a frame from the GCS to the receiver's session, in fragments as for GCS_REQUEST."""

    uses_barrier = False
    payload = "a fragment of the frame (brokers/gcs/wire.py)"
    payloads = (1, 1)
    offset: Count
    nbytes: Count


class GcsLeader(PeerMessage, tag=172):
    """The sender's view of the GCS.

    It is broadcast on a change, and sent to a node whose request came to the wrong place. leader is
    the address of the leader's node, or empty. voters has the addresses of all voters. The view
    with the higher term wins.
    """

    uses_barrier = False
    lane = Lane.GCS
    term: Count
    leader: _Leader
    voters: list[_Address]


class ElectionDelayed(PeerMessage, tag=197):
    """The sender's GCS process waits for a slow disk, and there is no leader to renew leases. The
    receiver starts its grace period again.
    """

    uses_barrier = False
    lane = Lane.GCS


class GcsRaft(PeerMessage, tag=173):
    """Carries a Raft message between GCS processes, in fragments as for GCS_REQUEST.

    address is the sender's. An empty frame means that the sender's GCS process has restarted.
    """

    uses_barrier = False
    payload = "a fragment of the frame"
    payloads = (1, 1)
    address: _Address
    offset: Count
    nbytes: Count


class GcsReplica(PeerMessage, tag=174):
    """Asks the receiver to start or stop a GCS replica, and to remember that across restarts."""

    uses_barrier = False
    is_wanted: bool
