"""The messages within a node; peer_messages.py has those between nodes.

A message's base class gives its channel, and its docstring is its entry in the protocol reference.
The node's handlers are in brokers/handlers/process_rpc.py and process_messages.py, a client's in
zray/session/session.py, and a worker's in actors/worker_loop.py.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated, Any, ClassVar, NamedTuple

from msgspec import Meta, Raw

from . import knobs
from .addresses import Address
from .codec import Message
from .end_reasons import EndReason
from .fields import (
    ActorId,
    AttemptId,
    CallerId,
    CodeId,
    Count,
    CountOrMinusOne,
    Integer,
    NodeId,
    ObjectId,
    Positive,
    ProcessId,
    Seconds,
    TaskNumber,
)
from .limits import EVENTS_BATCH_BYTES_MAX, METRIC_ROWS_MAX
from .metrics import Metric
from .purposes import Purpose
from .rows import (
    ActorStart,
    ActorStatus,
    Batch,
    BlockedCall,
    CallingTask,
    CallsToKeep,
    ErrorRow,
    FunctionUse,
    MethodCall,
    Probe,
    Report,
    TaskStats,
    TlsIdentity,
    check_range,
)
from .specs import (
    CodeChange,
    TaskSpec,
    check_task_spec,
    unpack_actor,
)


class LocalMessage(Message):
    """The base of the four channels."""

    channel: ClassVar[str]
    sender: ClassVar[str] = "process"
    receiver: ClassVar[str] = "process"


class OnTransport(LocalMessage):
    """The transport, in ZeroMQ's wire format, to the node or directly to another process.

    The node uses ZeroMQ sockets, and other processes implement the format themselves.
    """

    channel = "messages"


class OnRpcStream(LocalMessage):
    """A Unix stream from a process to its node.

    It is ordered, and bytes that the kernel has accepted survive a SIGKILL of the sender.
    """

    channel = "RPC stream"


class Control(LocalMessage):
    """A Unix stream from the node to a process. The thread that reads it never runs user code."""

    channel = "control channel"
    sender = "node"


class OnZygoteStream(LocalMessage):
    """A Unix stream between a node and the process that forks its workers."""

    channel = "zygote stream"


# -- messages for the node -------------------------------------------------------------------------


class ToNode(OnTransport):
    """A message for the node."""

    receiver = "node"


class Submit(ToNode, tag=1):
    """Submits task batches to the local scheduler."""

    sender = "client"
    payload = "one frame per batch"
    batches: list[Batch]


class ReleaseTaskSpecs(ToNode, tag=250):
    """Releases task classes whose tasks have finished, and that the sender can no longer submit."""

    sender = "client"
    class_numbers: list[Count]


class SubmitBarrier(ToNode, tag=110):
    """Completes the lineage of `shares` pending results that the sender has shared. SHARE takes
    another connection, but any SUBMIT of them precedes this message. The batches are those that
    run on leased workers, which the node has not seen.
    """

    sender = "worker"
    payload = "one frame per batch"
    shares: Count
    batches: list[Batch]


class ActorStarted(ToNode, tag=14):
    """Reports that constructors have finished. Each is [actor, incarnation, error or null]."""

    sender = "worker"
    started: list[tuple[ActorId, Count, bytes | None]]


class Reconcile(ToNode, tag=20):
    """Asks which of the ranges [first, low, high] the node still knows.

    It knows the tasks that are queued, are running, or have finished on a worker that is alive.
    """

    sender = "client"
    tasks: list[tuple[Count, Count, Count]]

    def __post_init__(self) -> None:
        for _first, low, high in self.tasks:
            check_range(low, high)


class Received(ToNode, tag=29):
    """The reply to ASK_RECEIVED: those of its batches whose results have all arrived."""

    sender = "client"
    worker: ProcessId
    batches: list[Count]


# -- messages for a worker -------------------------------------------------------------------------


class ToWorker(OnTransport):
    """Work for a worker, or for a program that serves objects."""

    receiver = "worker"


class Run(ToWorker, tag=2):
    """Runs items low..high of a batch.

    spec is null if the worker already has it. mode is 1 for a map; for lineage reconstruction, 2 *
    (the highest return index needed + 1) is added. transferred has the [object, outcome] pairs
    whose references a lease holder has transferred. With is_first, the sender relies on none of
    the specs that the worker has, so the worker may forget old ones. With is_retry, an earlier
    attempt of the tasks may have started.
    """

    sender = "node or lease holder"
    payload = "the batch's arguments"
    client: ProcessId
    class_no: Count
    spec: TaskSpec | None
    first: Count
    count: Count
    low: Count
    high: Count
    mode: Count
    gpus: list[str]
    transferred: list[tuple[ObjectId, bytes]]
    is_first: bool = False
    is_retry: bool = False


class Call(ToWorker, tag=6):
    """Actor calls for this incarnation, in order."""

    sender = "client"
    payload = (
        "between nodes: the arguments of each call that has none in its row. For a single call"
        " within a node: [object, outcome] for each object of TRANSFER_REFS"
    )
    calls: list[MethodCall]
    incarnation: int


class StartActor(ToWorker, tag=13):
    """Starts actors."""

    sender = "node"
    actors: list[ActorStart]


class Consumed(ToWorker, tag=18):
    """The consumer has taken the items up to index, so the generator may continue.

    With awaits_end, it may read on only after the end, so stored items must not cause a pause.
    """

    sender = "client"
    number: Count
    index: CountOrMinusOne
    has_died: bool = False
    awaits_end: bool = False


class WaitProbes(ToWorker, tag=30):
    """Calls of the sender have been waited for so long that they may be part of a deadlock."""

    sender = "client"
    probes: list[Probe]


class ResultCredit(ToWorker, tag=31):
    """The worker may send the client this many bytes of medium results in its replies.

    function is the number of a task class or the name of a method. The credit replaces any earlier
    credit for that function.
    """

    sender = "client"
    function: int | str
    nbytes: Count


class Receipt(ToWorker, tag=199):
    """The reply to ASK_RECEIPT: those of its tasks that have an outcome, and so get no retry."""

    sender = "client"
    tasks: list[CallingTask]


class ConsumerDied(ToWorker, tag=27):
    """The reply to PROBE_CONSUMER if the consumer or its node has gone. The generator stops."""

    sender = "node"
    consumer: ProcessId
    number: Count


class Gone(ToWorker, tag=227):
    """The reply to FIND_GONE: those of its ids that will never call again.

    If the question had functions, dropped lists those that their owners can no longer call.
    """

    sender = "node"
    ids: list[CallerId]
    dropped: list[FunctionUse] | None = None


# -- messages for a client -------------------------------------------------------------------------


class ToClient(OnTransport):
    """A message for the session of a driver or worker."""

    receiver = "client"


class Results(ToClient, tag=3):
    """The outcomes of count tasks of batch `first`, starting at item low.

    special is true if any is not a plain value. busy_us is their running time, or 0 if none ran.
    The node sends this message for outcomes that a dead worker had recorded.
    """

    sender = "worker"
    payload = "a msgpack array of outcomes, or one frame per outcome"
    first: Count
    low: Count
    count: Count
    special: bool
    busy_us: int


class MapResults(ToClient, tag=26):
    """The values of count items of a map batch."""

    sender = "worker"
    payload = "one pickled list of plain values"
    first: Count
    low: Count
    count: Count


class Replies(ToClient, tag=7):
    """The outcomes of actor calls, by object number. No journal may have those in reads."""

    sender = "worker"
    payload = "the outcomes, if they are large"
    numbers: list[int]
    outcomes: list[bytes]
    special: bool
    reads: tuple[int, ...] = ()


class ActorState(ToClient, tag=8):
    """Publishes actor states."""

    sender = "node"
    states: list[ActorStatus]


class ProcessDied(ToClient, tag=9):
    """A process that the receiver has communicated with has died."""

    sender = "node"
    process: ProcessId
    reason: str


class Reconciled(ToClient, tag=10):
    """The reply to RECONCILE: the ranges [first, low, high] that were lost."""

    sender = "node"
    unknown: list[tuple[Count, Count, Count]]


class AskReceived(ToClient, tag=28):
    """Asks which of these batches are complete, so that the node can forget a worker's part."""

    sender = "node"
    worker: ProcessId
    batches: list[Count]


class AskReceipt(ToClient, tag=198):
    """Asks whether the results of these tasks have arrived, so actors can forget their calls."""

    sender = "worker"
    tasks: list[CallingTask]


class StopAtExit(ToClient, tag=143):
    """Asks a driver to have this actor, which a worker has created, run its hook at the exit."""

    sender = "worker"
    since = 8
    actor: ActorId
    name: str
    max_pending_calls: int


class TaskFailed(ToClient, tag=11):
    """The node fails these items because they crashed, were cancelled or can never run."""

    sender = "node"
    first: Count
    items: list[Count]
    outcome: bytes


class Leased(ToClient, tag=12):
    """Grants a worker lease: the client may send RUN to this idle worker directly.

    worker is null if the request was refused. If revoked is true, other work is waiting and the
    lease lasts for only one time slice. owner is the process or actor with which the client's tasks
    end. The client adds it to the spec in RUN, as the node does.
    """

    sender = "node"
    class_no: Count
    worker: ProcessId | None
    endpoint: str
    revoked: bool
    owner: bytes = b""


class TasksReturned(ToClient, tag=15):
    """The worker returns these items to the lease holder, because they are queued after a long
    task.
    """

    sender = "worker"
    first: Count
    low: Count
    high: Count


class Located(ToClient, tag=16):
    """The replies to LOCATE.

    Each is [object, outcome, the latest ticket that the node had seen].
    """

    sender = "node"
    objects: list[tuple[ObjectId, bytes, Count]]


class Yielded(ToClient, tag=17):
    """Item `index` of a generator.

    If the task may be retried, before and after are the checksums of its items without and with
    this one. A last message without an outcome then marks their end.
    """

    sender = "worker"
    payload = "the outcome, if it is large"
    number: Count
    index: Count
    outcome: bytes
    before: Count = 0
    after: Count = 0


class Ping(ToClient, tag=19):
    """Opens a connection or wakes a poll."""


class FlowControl(ToClient, tag=21):
    """Backpressure: whether a process on the sender's node keeps up with its callers.

    While it does not, the client holds back calls to it.
    """

    sender = "node"
    process: ProcessId
    keeps_up: bool


class Forwarded(OnTransport, tag=22, forbid_unknown_fields=True):
    """A message from a process on another node. Like FORWARD, it cannot get a further field."""

    sender = "node"
    receiver = "client"
    payload = "an envelope (zray/protocol/relay.py)"


class CancelRequest(ToClient, tag=25):
    """A process that was given a reference asks the owner to cancel the task or call.

    requester is the id of the actor call that asks, if any. A timer does not cancel that call.
    """

    sender = "client"
    number: int
    force: bool
    recursive: bool
    requester: bytes = b""


class OrphanedResults(ToClient, tag=23):
    """A dead worker had stored these results for the client, but may not have reported them.

    The client releases those that it has not received and never will.
    """

    sender = "node"
    objects: list[ObjectId]


# -- one-way RPCs ----------------------------------------------------------------------------------


class Rpc(OnRpcStream):
    """A call to the node, which is one-way unless its description names a reply."""

    receiver = "node"


class Hello(Rpc, tag=32):
    """The first message on either Unix stream, which identifies the process."""

    process: ProcessId
    role: str
    pid: Positive
    details: dict[str, Any]


class RegisterTaskSpec(Rpc, tag=33):
    """Registers a function with its options. Later batches refer to it by class_no."""

    sender = "client"
    class_no: Count
    spec: TaskSpec

    def __post_init__(self) -> None:
        check_task_spec(self.spec)


class PutFunction(Rpc, tag=34):
    """Stores code, or its source text, in the GCS under its content hash."""

    sender = "client"
    function: bytes
    code: bytes


class PinCode(Rpc, tag=251):
    """Keeps entries of the function table for as long as the sender's job."""

    sender = "client"
    code: list[CodeId]


class CodeFound(Rpc, tag=252):
    """The reply to FIND_CODE: those of the entries that the process needs."""

    request: Count
    code: list[CodeId]


class Free(Rpc, tag=37):
    """Frees extents."""

    offsets: list[Count]


class Register(Rpc, tag=38):
    """Registers a sealed object in this extent. The node owns the extent from now on.

    If push is true, the holder will read the value, and the node sends that to the holder's node.
    """

    object: ObjectId
    offset: Count
    nbytes: Count
    contained: list[ObjectId]
    holder: ProcessId
    push: bool = False
    attempt: AttemptId = b""


class Accept(Rpc, tag=92):
    """Names the attempt whose stored result counts. The first choice for an object stands.

    If is_shared is true, the reference has left its owner.
    """

    sender = "client"
    object: ObjectId
    attempt: AttemptId
    is_shared: bool


class LeasedTask(Rpc, tag=71):
    """Records the lineage of a large object that a leased task has produced, with arguments as in
    RUN. It is sent only in a cluster, after the object's REGISTER.
    """

    sender = "worker"
    object: ObjectId
    class_no: Count
    arguments: bytes


class Share(Rpc, tag=39):
    """Registers an object that is not in shared memory, or supplies its outcome.

    If first is true, the reference is leaving its owner and the object directory starts to track
    it; outcome is null if the object is pending.
    """

    object: ObjectId
    outcome: bytes | None
    contained: list[ObjectId]
    first: bool


class AddRef(Rpc, tag=40):
    """Adds a reference of the sender to each object.

    If certain is true, the message is a request, and the reply lists the objects that no longer
    exist. for_task means that the sender only reads the objects as the arguments of tasks, whose
    submitters hold them meanwhile.
    """

    objects: list[ObjectId]
    certain: bool
    for_task: bool = False


class AddNestedRefs(Rpc, tag=41):
    """A result that is being sent directly to its holder contains references to these objects."""

    object: ObjectId
    objects: list[ObjectId]
    holder: ProcessId


class TransferRefs(Rpc, tag=58):
    """Adds a reference to each object on behalf of another process, which is about to receive them
    as arguments.
    """

    sender = "client"
    process: ProcessId
    objects: list[ObjectId]


class RemoveRef(Rpc, tag=55):
    """Releases references.

    deltas has [object or actor, count] pairs. results lists the results stored for this process
    that it releases or never received; releasing those is idempotent. The node applies the message
    after everything that any process wrote before it.
    """

    deltas: list[tuple[ObjectId, Integer]]
    results: list[ObjectId]


class Forward(Rpc, tag=64, forbid_unknown_fields=True):
    """A message for a process on another node (zray/protocol/relay.py).

    Its receiver compares bytes instead of decoding it, so it cannot get a further field.
    """

    sender = "client"
    envelope: bytes


class OpenLink(Rpc, tag=222):
    """Asks for a direct link to a process on another node. The reply is LINK_OPENED or LINK_CLOSED.

    A link with a label carries no messages. It goes to the library that expects that label.
    """

    sender = "client"
    peer: ProcessId
    label: Annotated[bytes, Meta(max_length=64)] = b""


class CloseLink(Rpc, tag=223):
    """The sender has closed a direct link, so the node resends what is unacknowledged.

    has_ended means that the sender also expects no further messages with the link's numbers.
    """

    sender = "client"
    link: bytes
    has_ended: bool


class Finished(Rpc, tag=5):
    """Reports finished items, after their results.

    sent_at is a reading of the worker's monotonic clock. The worker's node may hold the report and
    the results before it back for slack_us, because the worker has further tasks.
    """

    sender = "worker"
    reports: list[Report]
    sent_at: float = 0.0
    slack_us: Count = 0


class Reconstructed(Rpc, tag=24):
    """The outcomes of count tasks of batch `first`, starting at item low.

    The tasks ran for lineage reconstruction, so the outcomes go to the owner node, not to the
    original submitter.
    """

    sender = "worker"
    client: ProcessId
    first: Count
    low: Count
    count: Positive
    outcomes: list[bytes]


class Locate(Rpc, tag=42):
    """Asks for the locations of objects.

    The node replies with LOCATED on the transport as each object becomes local or, if the purpose
    is PLACE, exists anywhere. purpose is 0 for get, 1 for argument, 2 for prefetch and 3 for place.
    ticket increases with each LOCATE of the process.
    """

    objects: list[ObjectId]
    purpose: Purpose
    ticket: Count


class Unpinned(Rpc, tag=43):
    """The sender has forgotten the locations of these objects, so they may be moved or spilled."""

    objects: list[ObjectId]


class Blocked(Rpc, tag=44):
    """The running task is blocked and releases its CPU."""

    sender = "worker"


class AwaitsReaders(Rpc, tag=221):
    """The worker starts no task, because its callers do not read their results, or it resumes."""

    sender = "worker"
    is_waiting: bool


class ProvisionalReport(Rpc, tag=206):
    """The node prints this text when the worker or its job ends. An empty text retracts it."""

    sender = "worker"
    number: Count
    text: str


class Unblocked(Rpc, tag=45):
    """The task is running again."""

    sender = "worker"


class CreateActor(Rpc, tag=46):
    """Creates an actor.

    The message is a request if the actor has a name, and one-way otherwise. If arguments is null,
    they follow in ACTOR_ARGUMENTS.
    """

    sender = "client"
    actor: ActorId
    class_id: bytes
    options: Raw
    arguments: bytes | None

    def __post_init__(self) -> None:
        unpack_actor(bytes(self.options))


class ActorArguments(Rpc, tag=63):
    """Supplies the resolved arguments of an actor's constructor.

    If arguments is null, one of them failed with this error, and the actor will never start.
    """

    sender = "client"
    actor: ActorId
    arguments: bytes | None
    error: bytes


class WatchActor(Rpc, tag=47):
    """The sender has a handle: the node adds a reference to the actor and sends its ACTOR_STATE.

    The creator gets the states anyway. It sends this when its first call waits for an actor with
    resources, and has_sent_all is true if none of its tasks still waits for an argument.
    """

    actor: ActorId
    has_sent_all: bool = False


class Cancel(Rpc, tag=51):
    """Cancels a task of the sender.

    worker is the leased worker that has the task, or null if the node has it. name is used in the
    error. is_implicit means that a deadline has passed or the caller is leaving, and no program has
    asked for the cancellation.
    """

    worker: ProcessId | None
    first: TaskNumber
    item: Count
    force: bool
    recursive: bool
    name: str
    is_implicit: bool = False


class StealReply(Rpc, tag=52):
    """The reply to STEAL_REQUEST: unstarted ranges [client, first, low, high] that the worker gives
    up.
    """

    sender = "worker"
    ranges: list[tuple[ProcessId, Count, Count, Count]]

    def __post_init__(self) -> None:
        for _client, _first, low, high in self.ranges:
            check_range(low, high)


class LoadFailed(Rpc, tag=108):
    """The worker returns the unstarted items [low, high), because it cannot load the code or the
    arguments of those before failed_high. error is their outcome if no other node can.
    """

    sender = "worker"
    client: ProcessId
    first: Count
    low: Count
    high: Count
    failed_high: Count
    is_code: bool
    reason: str
    error: bytes


class ActorLoadFailed(Rpc, tag=109):
    """The worker lacks the actor's class, arguments or directory, and has run none of its calls.

    error is the cause of its death if no other node has them.
    """

    sender = "worker"
    actor: ActorId
    incarnation: Count
    error: bytes


class Lease(Rpc, tag=53):
    """Requests an idle worker to call directly."""

    sender = "client"
    class_no: Count


class ReturnLease(Rpc, tag=54):
    """Returns a worker lease."""

    sender = "client"
    worker: ProcessId


class ActorExit(Rpc, tag=60):
    """The actor has ended, either by itself or after END_ACTOR.

    The cause is the error for its callers, and is empty after END_ACTOR.
    """

    sender = "worker"
    actor: ActorId
    cause: bytes
    reason: EndReason


class ActorCrashed(Rpc, tag=105):
    """An incarnation has raised an exception that its RestartPolicy lists, and starts no more
    calls. calls has the [caller, number] of each call that raised it, and is empty for __init__.
    started has each caller's last call that had started.
    """

    sender = "worker"
    actor: ActorId
    incarnation: Count
    summary: str
    error: bytes
    calls: list[tuple[ProcessId, Count]]
    started: dict[ProcessId, Count]


class ReloadActor(Rpc, tag=111):
    """An incarnation has ended for a change of code. The node restarts the actor in a fresh
    process, and pins these objects until then. started is as in ACTOR_CRASHED, and nil if the
    incarnation never took calls. is_busy means that the worker has unfinished submissions.
    """

    sender = "worker"
    actor: ActorId
    incarnation: Count
    change: CodeChange
    started: dict[ProcessId, Count] | None
    pins: list[ObjectId]
    is_busy: bool


class ActorUpgraded(Rpc, tag=74):
    """The actor runs the class of its pending upgrade from now on, unless there is a failure."""

    sender = "worker"
    actor: ActorId
    failure: str


class CallsBlocked(Rpc, tag=211):
    """These calls have stalled their actors, so the node looks for a deadlock."""

    sender = "worker"
    calls: list[BlockedCall]


class ProbeConsumer(Rpc, tag=79):
    """A generator runs for this consumer, which may have died."""

    sender = "worker"
    consumer: ProcessId
    number: Count


class ActorKilled(Rpc, tag=66):
    """The reply to END_ACTOR with killed set: that incarnation starts no more calls."""

    sender = "worker"
    actor: ActorId
    incarnation: Count


class QuiesceReply(Rpc, tag=217):
    """The reply to QUIESCE.

    is_idle means that no call runs, and that all finished calls have committed and replied.
    has_ahead means that a call from the start of the round still runs. is_waiting means that a
    running call may be waiting for a result. longest_call_s is the age of the oldest running call,
    and longest_call names its method and its actor. has_work means that an actor's background work
    has yet to stop, and refuses that it will not.
    """

    sender = "worker"
    round: bytes
    is_idle: bool
    has_ahead: bool = False
    is_waiting: bool = False
    longest_call_s: Seconds = 0.0
    longest_call: str = ""
    has_work: bool = False
    refuses: bool = False


class Journaled(Rpc, tag=69):
    """An actor's journal has grown.

    The node replicates it to the owner node, or from there to the successor, and also replicates
    these objects to a second node. The reply is JOURNAL_ACK. If the journal has not grown, the
    replica only confirms that it still follows this node.
    """

    sender = "worker"
    actor: ActorId
    request: Count
    objects: list[ObjectId]
    probe: Count = 0
    has_grown: bool = True


class FindGone(Rpc, tag=226):
    """Asks which of these processes and actors, or else functions, are gone. The reply is GONE."""

    sender = "worker"
    ids: list[CallerId]
    functions: Sequence[FunctionUse] = ()


class CallsAnswered(Rpc, tag=231):
    """Tells the keeper of an exited caller's calls which of them have been answered.

    read is the actor whose KEPT_CALLS the worker has just read, or null.
    """

    sender = "worker"
    keeper: NodeId
    caller: ProcessId
    numbers: list[TaskNumber]
    read: ActorId | None = None


class CallsLost(Rpc, tag=232):
    """Counts calls that an exiting process could not hand over, for the list of errors."""

    sender = "client"
    function: str
    text: str
    count: Count


class UnhandledErrors(Rpc, tag=233):
    """Reports errors that the program never retrieved.

    errors has those that no worker has recorded. lines is the text for the node's log, if the
    process does not print it.
    """

    sender = "client"
    errors: list[ErrorRow]
    lines: list[str]


class Goodbye(Rpc, tag=61):
    """Announces a clean disconnect.

    A driver reports whether its program failed, and whether its process is about to exit. done is
    true if all its submissions have an outcome. The node replies once it has forwarded the output
    of the driver's tasks.
    """

    failed: bool
    done: bool
    exiting: bool


class Events(Rpc, tag=62):
    """Reports errors, and work that bypassed the node.

    events is a packed array for the ring buffer, or empty. stats has the totals. request is the
    EVENTS_REQUEST that this message completes, or null.
    """

    sender = "worker"
    events: bytes
    stats: TaskStats
    request: Count | None = None

    def __post_init__(self) -> None:
        if len(self.events) > EVENTS_BATCH_BYTES_MAX:
            knobs.reached("EVENTS_BATCH_BYTES_MAX")
            raise ValueError(f"the events exceed {EVENTS_BATCH_BYTES_MAX} bytes")


class LineageRecords(Rpc, tag=75):
    """Lineage records for work that bypassed the node, as a packed array.

    dropped counts the records that did not fit into the buffer.
    """

    sender = "client"
    records: bytes
    dropped: Count


class Metrics(Rpc, tag=76):
    """User-defined metrics. Counters and histograms carry the change since the last message."""

    sender = "client"
    rows: Annotated[list[Metric], Meta(max_length=METRIC_ROWS_MAX)]


class State(Rpc, tag=65):
    """The reply to STATE_REQUEST."""

    request: Count
    state: dict[str, Any]


class Stop(Rpc, tag=59):
    """Stops the node, after the running calls of its actors."""

    reason: str


class DrainNode(Rpc, tag=70):
    """Asks this node or another one to drain and leave its cluster."""

    node: NodeId
    timeout_s: Seconds
    force: bool


# -- requests --------------------------------------------------------------------------------------


class Request(Rpc):
    """A call whose sender always waits for an RPC_REPLY."""


class HandOver(Request, tag=230):
    """Asks a node to deliver the unanswered calls of the sender, which is about to exit.

    The node of a remote driver passes them on to `keeper`. The reply is null.
    """

    sender = "client"
    keeper: bytes
    batch: CallsToKeep


class ClusterVersion(Request, tag=113):
    """Requests the cluster version and each member's release. It first raises that, unless 0."""

    raise_to: Count


class Preload(Request, tag=107):
    """Starts the template for the job's workers, before any of them is needed."""

    sender = "client"
    env_vars: dict[str, str]


class GetFunction(Request, tag=35):
    """Requests code by its hash.

    The reply, [code, job, may_pin], is sent once the code is available. On a worker's first
    request, job has the import path of its driver, and may_pin says whether the node has room for
    more pinned classes of that job. A request for optional data, such as the source text of an
    earlier run, fails after a short time.
    """

    sender = "worker"
    function: bytes
    is_optional: bool = False


class Allocate(Request, tag=36):
    """Requests an extent. The reply is [offset, bytes, fresh, offsets of spare extents]."""

    nbytes: Positive


class Spares(Request, tag=68):
    """Requests spare extents of this size for the process's next objects.

    The reply, [offsets, offsets of fresh extents], is sent at once, and is empty unless memory is
    plentiful.
    """

    nbytes: Positive


class KillActor(Request, tag=48):
    """Kills an actor.

    The reply is sent once the incarnation has ended, and counts the incarnations as ACTOR_REPLY
    does. deletes_state announces that the sender will delete its durable state.
    """

    actor: ActorId
    no_restart: bool
    deletes_state: bool = False


class NamedActor(Request, tag=49):
    """Looks up a named actor.

    The reply is [actor, options] or null. The sender's object `holder_ref` references the actor
    until that object is released.
    """

    name: str
    namespace: str
    holder_ref: ObjectId


class ListNamed(Request, tag=50):
    """Requests the names of the live actors in a namespace, or in all if namespace is null."""

    namespace: str | None


class Kv(Request, tag=56):
    """Requests an operation on the GCS key-value table: put, get, delete, exists or keys."""

    op: str
    arguments: list[Any]


TOPICS_NAMESPACE = "zray-topics"
"""The namespace of the key-value table that has the subscriptions of topics."""
TOPIC_DIGEST_BYTES = 12
"""The start of a key in that namespace, which names the topic."""


class SubscriptionChanges(NamedTuple):
    """The reply to READ_SUBSCRIPTION_CHANGES."""

    revision: int
    is_snapshot: bool
    """Whether these are all rows of the topic."""
    rows: Sequence[tuple[bytes, bytes | None]]
    """The key and the value of each row. A deleted row has no value."""


class ReadSubscriptionChanges(Request, tag=177):
    """Requests the subscriptions of a topic that have changed after a revision of this node."""

    topic: bytes
    after: Count


class ReadSubscriptions(Request, tag=120):
    """Requests [key, value] for each subscription of a topic. A known key gets no value.

    Only a process of release 0.6 sends it, until that process has learned the cluster version.
    """

    prefix: bytes
    known: list[bytes]


class AwaitTopicReplicas(Request, tag=121):
    """Requests a reply once every node reads the subscriptions that have been written so far."""


class Group(Request, tag=67):
    """Requests an operation on placement groups."""

    op: str
    arguments: list[Any]


class Resolve(Request, tag=239):
    """Asks where the actor of an address is.

    The reply is [that of NAMED_ACTOR, false if the address has ended]. Without `holder_ref`, the
    node reads only the catalog, and so waits for no revival.
    """

    address: Address
    holder_ref: ObjectId | None


class RepairJournal(Request, tag=196):
    """Asks to replace the damaged journal of an actor that is starting with its other copy. The
    reply is the reason why that has failed, or empty.
    """

    actor: ActorId


class DeleteDurableState(Request, tag=78):
    """Deletes all copies of the journal of a named actor that is not running, including those on
    nodes that return later. The reply is null.
    """

    namespace: str
    name: str


class Inspect(Request, tag=57):
    """Queries the node's nodes, resources, actors, tasks, objects, workers, events or status."""

    what: str
    arguments: dict[str, Any]


class CancelJob(Request, tag=219):
    """Ends the driver of a job that is not detached, on any node. The reply does not wait."""

    job: ProcessId


class Voters(Request, tag=72):
    """Requests the list of GCS voters, or adds a voter on a node, removes it, or makes it the
    leader.
    """

    op: str
    node: NodeId | None


class Backup(Request, tag=73):
    """Requests one part of the GCS tables.

    The reply has the cursor of the next part; the first cursor is b''.
    """

    cursor: bytes


class RpcReply(OnRpcStream, tag=81):
    """The reply to the pending request on this connection."""

    sender = "node"
    error: bytes | None
    value: Any


# -- control channel -------------------------------------------------------------------------------


class Welcome(Control, tag=80):
    """The node's id, endpoint and store capacity, and the cluster version or 0.

    The message carries the segment's two descriptors.
    """

    details: dict[str, Any]


class VersionChanged(Control, tag=254):
    """The node has learned the cluster version, or the operator has raised it."""

    version: Count


class StealRequest(Control, tag=82):
    """Work stealing: asks for up to count unstarted tasks back, or for all if count is null."""

    receiver = "worker"
    count: int | None


class Interrupt(Control, tag=83):
    """Cancels a running or queued task."""

    receiver = "worker"
    client: ProcessId
    first: Count
    item: Count
    recursive: bool
    is_implicit: bool = False


class Superseded(Control, tag=91):
    """Another attempt at this task has finished first.

    The worker stops its attempt and sends no outcome.
    """

    receiver = "worker"
    client: ProcessId
    first: Count
    item: Count


class RevokeLease(Control, tag=84):
    """Asks the client to return the lease as soon as the worker's task has finished."""

    receiver = "client"
    worker: ProcessId


class Unpin(Control, tag=85):
    """Asks the process to forget the locations of these objects unless they are in use.

    The reply is UNPINNED.
    """

    objects: list[ObjectId]


class KeptCalls(Control, tag=234):
    """Calls of an exited caller, whose answers the worker reports to `keeper`.

    A message without calls ends those reports.
    """

    receiver = "worker"
    keeper: NodeId
    caller: ProcessId
    incarnation: Count
    calls: list[MethodCall]


class LinkBacklog(Control, tag=203):
    """Tells a process with actors to park or to resume the calls from a node with a slow link."""

    receiver = "worker"
    node: NodeId
    is_behind: bool


class LinkOpened(Control, tag=224):
    """Passes one end of a direct link. certificate is that of the peer's node.

    It carries the descriptors of the socket and of any resend log, which have these inodes.
    """

    receiver = "client"
    link: bytes
    peer: ProcessId
    label: bytes
    is_server: bool
    identity: TlsIdentity
    certificate: bytes
    inodes: list[int]


class LinkClosed(Control, tag=240):
    """Tells a process to close an idle direct link. Without an id, a request has failed."""

    receiver = "client"
    link: bytes
    label: bytes


class OwnerEnded(Control, tag=235):
    """The worker's job or owner has ended. It hands over its calls and kills itself."""

    receiver = "worker"
    owner: str


class Exit(Control, tag=86):
    """Asks the process to exit once its tasks have finished."""

    reason: str


class Log(Control, tag=87):
    """Output of workers. Each line is [label, is_stderr, text]."""

    receiver = "driver"
    lines: list[tuple[str, bool, str]]


class EndActor(Control, tag=88):
    """Ends the actor after the calls that have arrived or, if killed is true, before them."""

    receiver = "worker"
    actor: ActorId
    incarnation: int
    killed: bool


class Admission(IntEnum):
    """The calls that may start during a planned stop. Each class includes those before it."""

    NONE = 0
    AWAITED = 1
    """The calls that a key waits for."""
    WORKERS = 2
    """The calls of all tasks and actors."""
    ALL = 3


class Quiesce(Control, tag=216):
    """Has a worker hold the queued calls of its actors for hold_s, for a planned stop.

    The calls of the class admission may start while a call from the start of the round runs in this
    worker or, with is_needed, in another one. With hands_over, an idle worker hands its own
    unanswered calls over before it replies. A hold_s of 0 ends the hold, and gets no reply.
    With stop_s, idle actors stop their background work within that time, and save their states.
    With may_refuse, they cancel no work that their classes have not permitted.
    """

    receiver = "worker"
    round: bytes
    hold_s: Seconds
    admission: Admission = Admission.NONE
    is_needed: bool = False
    hands_over: bool = False
    stop_s: Seconds = 0.0
    may_refuse: bool = False


class ReleaseActor(Control, tag=106):
    """Lets a shared worker release the objects that an actor's journal names.

    END_ACTOR has killed that actor, and it has since recovered or died.
    """

    receiver = "worker"
    actor: ActorId


class JournalAck(Control, tag=95):
    """A second node has the actor's journal, and the objects that JOURNALED named.

    calls and started count the finished and the started calls in that copy. If damage is not empty,
    it says why the node cannot read the journal, and the message acknowledges nothing. probe is
    that of the last JOURNALED after which the replica has followed this node.
    """

    receiver = "worker"
    actor: ActorId
    calls: int
    started: int
    request: int
    damage: str = ""
    probe: int = 0


class IncarnationsEnded(Control, tag=94):
    """Stops calls to these ended incarnations, each [actor, incarnation]."""

    receiver = "client"
    incarnations: list[tuple[ActorId, Count]]


class ReclaimStore(Control, tag=89):
    """Memory is short: asks the process to free idle extents and register its private objects."""


class EventsRequest(Control, tag=90):
    """Asks the worker to send its EVENTS now, the last of them with this request number."""

    receiver = "worker"
    request: Count


class CodeSearch(IntEnum):
    """The data that the code collector scans for code IDs (brokers/handlers/code_collector.py)."""

    SPECS = 0
    VALUES = 1
    FINAL = 2
    """As VALUES. A process then forgets the entries that it does not need."""


class FindCode(Control, tag=253):
    """Asks the process which of these entries of the function table it still needs."""

    request: Count
    code: list[CodeId]
    search: CodeSearch


class StateRequest(Control, tag=93):
    """Asks the process to report its running work."""

    request: Count
    about: bytes | None


# -- zygote stream ---------------------------------------------------------------------------------


class ToZygote(OnZygoteStream):
    """A command for the zygote."""

    sender = "node"
    receiver = "zygote"


class Fork(ToZygote, tag=96):
    """Forks a worker. The message carries the descriptors of its stdout and stderr.

    With exec_error, a worker that needs a new interpreter fails its work with that text instead.
    """

    process: ProcessId
    env: dict[str, str]
    region: int
    exec_error: str = ""


class FenceWorker(ToZygote, tag=100):
    """Fencing: this worker runs actors, and must be paused while its slot in the lease table is
    expired. The first such message carries the descriptor of that table.
    """

    process: ProcessId
    slot: Count


class StartTemplate(ToZygote, tag=101):
    """Starts the process that imports the modules of `preload`.

    Without a job, it serves all jobs.
    """

    env_vars: dict[str, str]


class StopTemplates(ToZygote, tag=102):
    """Stops the templates of a job that has ended."""

    job: str


class SetDeviceVariables(ToZygote, tag=112):
    """Names the variables that list the node's devices, by vendor. No template may read them."""

    variables: dict[str, tuple[str, ...]]


class FromZygote(OnZygoteStream):
    """A report of the zygote."""

    sender = "zygote"
    receiver = "node"


class Forked(FromZygote, tag=97):
    """The worker's pid, or -errno if fork failed."""

    process: ProcessId
    pid: int


class ChildExited(FromZygote, tag=98):
    """The zygote has reaped a child. status is as in waitpid(2)."""

    pid: int
    status: int


class DescendantsExited(FromZygote, tag=104):
    """A worker and all its descendants have ended. Only a node with devices gets this."""

    process: ProcessId


class ZygoteReady(FromZygote, tag=99):
    """The zygote has finished its imports, so a fork now takes 2 ms."""

    pid: int


class Preloaded(FromZygote, tag=103):
    """A template's imports have ended. The warning is empty if the template can fork workers."""

    job: str
    warning: str
