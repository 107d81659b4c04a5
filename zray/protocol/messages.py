"""The table of messages within a node; peer_messages.py has those between nodes.

A message is the msgpack array ``[version, kind, payload_count, *fields]``, followed by
``payload_count`` frames that only the final receiver decodes. Each row of the table gives the
sender, the receiver, the channel and the fields. Six of the messages are also sent between nodes,
and have a row in that table too.

A new field needs a change to its row, to the sender and to the handler. The node's handlers are in
brokers/handlers/process_rpc.py and process_messages.py, a worker's in actors/worker_loop.py.

mailbox   The transport, in ZeroMQ's wire format. The node uses ZeroMQ sockets, and other
          processes implement the format themselves.
calls     The RPC stream, a Unix stream from a process to its node. It is ordered, and bytes that
          the kernel has accepted survive a SIGKILL of the sender.
lifeline  The control channel, a Unix stream from the node to a process. The thread that reads it
          never runs user code.
zygote    A Unix stream between a node and the process that forks its workers.
"""

from .end_reasons import is_end_reason
from .metrics import is_metrics
from .purposes import is_purpose
from .schema import control_row as _control
from .schema import row as _row
from .schema import rows as _rows
from .schema import rpc_row as _rpc
from .schema import transport_row as _transport
from .schema import unchecked as _unchecked
from .task_validators import (
    is_actor_spec,
    is_batch,
    is_events,
    is_integer,
    is_objects,
    is_range,
    is_report,
    is_script_modules,
    is_stolen_range,
    is_task_number,
    is_task_spec,
    is_task_stats,
)
from .validators import (
    anything,
    dict_of,
    is_bytes,
    is_count,
    is_flag,
    is_object,
    is_process,
    is_seconds,
    is_text,
    list_of,
    or_none,
    row_of,
)

# -- transport -----------------------------------------------------------------------------------

SUBMIT = _transport(
    1,
    "SUBMIT",
    "client",
    "node",
    {"batches": list_of(is_batch)},
    "Submits task batches to the local scheduler. Each is [class_no, first, count, low,"
    " high, mode, retries], optionally followed by the ids of large arguments on other"
    " nodes.",
    payload="one frame per batch",
)
RUN = _transport(
    2,
    "RUN",
    "node or lease holder",
    "worker",
    _unchecked(
        "client",
        "class_no",
        "spec",
        "first",
        "count",
        "low",
        "high",
        "mode",
        "gpus",
        "transferred",
    ),
    "Runs items low..high of a batch. spec is null if the worker already has it. mode is 1"
    " for a map; for lineage reconstruction, 2 * (the highest return index needed + 1) is"
    " added. transferred has the [object, outcome] pairs whose references a lease holder"
    " has transferred.",
    payload="the batch's arguments",
)
RESULTS = _transport(
    3,
    "RESULTS",
    "worker",
    "client",
    _unchecked("first", "low", "count", "special", "busy_us"),
    "The outcomes of count tasks of batch `first`, starting at item low. special is true"
    " if any is not a plain value. busy_us is their running time, or 0 if none ran. The"
    " node sends this message for outcomes that a dead worker had recorded.",
    payload="a msgpack array of outcomes, or one frame per outcome",
)
MAP_RESULTS = _transport(
    4,
    "MAP_RESULTS",
    "worker",
    "client",
    _unchecked("first", "low", "count"),
    "The values of count items of a map batch.",
    payload="one pickled list of plain values",
)
FINISHED = _transport(
    5,
    "FINISHED",
    "worker",
    "node",
    {"reports": list_of(is_report)},
    "Reports finished items. Each report is [client, first, low, high, busy_us, failed"
    " items, resource usage].",
)
CALL = _transport(
    6,
    "CALL",
    "client",
    "worker",
    _unchecked("calls", "incarnation"),
    "Actor calls for this incarnation, in order. Each is [actor, number, method, returns,"
    " arguments]. The method may be packed with the call's options and its idempotency"
    " key. Two more fields may follow: if later calls have overtaken it, the lowest number"
    " that may still arrive; and its deadline as [node, time on that node, seconds left].",
    payload="for a single call within a node: [object, outcome] for each object of TRANSFER_REFS",
)
REPLIES = _transport(
    7,
    "REPLIES",
    "worker",
    "client",
    _unchecked("numbers", "outcomes", "special"),
    "The outcomes of actor calls, by object number.",
    payload="the outcomes, if they are large",
)
ACTOR_STATE = _transport(
    8,
    "ACTOR_STATE",
    "node",
    "client",
    _unchecked("states"),
    "Publishes actor states. Each is [actor, state, process, endpoint, incarnation, cause,"
    " started]. started is the client's last call that had started in the previous"
    " incarnation (by client, if the receiver is a node), or null if that is unknown."
    " For a DEAD actor it is the reason that zray.watch() reports. After ACTOR_CRASHED, a row"
    " ends with that message's [error, calls].",
)
PROCESS_DIED = _transport(
    9,
    "PROCESS_DIED",
    "node",
    "client",
    _unchecked("process", "reason"),
    "A process that the receiver has communicated with has died.",
)
RECONCILED = _transport(
    10,
    "RECONCILED",
    "node",
    "client",
    _unchecked("unknown"),
    "The reply to RECONCILE: the tasks that were lost, as [[first, item], ...].",
)
TASK_FAILED = _transport(
    11,
    "TASK_FAILED",
    "node",
    "client",
    _unchecked("first", "items", "outcome"),
    "The node fails these items because they crashed, were cancelled or can never run.",
)
LEASED = _transport(
    12,
    "LEASED",
    "node",
    "client",
    _unchecked("class_no", "worker", "endpoint", "revoked"),
    "Grants a worker lease: the client may send RUN to this idle worker directly. worker"
    " is null if the request was refused. If revoked is true, other work is waiting and"
    " the lease lasts for only one time slice.",
)
START_ACTOR = _transport(
    13,
    "START_ACTOR",
    "node",
    "worker",
    _unchecked("actors"),
    "Starts actors. Each is [actor, incarnation, class_id, options, arguments, owner].",
)
ACTOR_STARTED = _transport(
    14,
    "ACTOR_STARTED",
    "worker",
    "node",
    {"started": list_of(row_of(is_object, is_count, or_none(is_bytes)))},
    "Reports that constructors have finished. Each is [actor, incarnation, error or null].",
)
TASKS_RETURNED = _transport(
    15,
    "TASKS_RETURNED",
    "worker",
    "client",
    _unchecked("first", "low", "high"),
    "The worker returns these items to the lease holder, because they are queued after a"
    " long task.",
)
LOCATED = _transport(
    16,
    "LOCATED",
    "node",
    "client",
    _unchecked("objects"),
    "The replies to LOCATE. Each is [object, outcome, the latest ticket that the node had seen].",
)
YIELDED = _transport(
    17,
    "YIELDED",
    "worker",
    "client",
    _unchecked("number", "index", "outcome"),
    "Item `index` of a generator. outcome is null if the generator ended before that item.",
)
CONSUMED = _transport(
    18,
    "CONSUMED",
    "client",
    "worker",
    _unchecked("number", "index"),
    "The consumer has taken the items up to index, so the generator may continue.",
)
PING = _transport(19, "PING", "process", "process", {}, "Opens a connection or wakes a poll.")
RECONCILE = _transport(
    20,
    "RECONCILE",
    "client",
    "node",
    {"tasks": list_of(is_range)},
    "Asks which of these tasks are queued, are running, or have finished on a worker that"
    " is alive.",
)
FLOW_CONTROL = _transport(
    21,
    "FLOW_CONTROL",
    "node",
    "client",
    _unchecked("process", "keeps_up"),
    "Backpressure: whether a process on the sender's node keeps up with its callers. While"
    " it does not, the client holds back calls to it.",
)
RECONSTRUCTED = _transport(
    24,
    "RECONSTRUCTED",
    "worker",
    "node",
    {
        "client": is_process,
        "first": is_count,
        "low": is_count,
        "count": lambda value: is_count(value) and value > 0,
        "outcomes": list_of(is_bytes),
    },
    "The outcomes of count tasks of batch `first`, starting at item low, that ran for"
    " lineage reconstruction. They go to the owner node, not to the original submitter.",
)
FORWARDED = _transport(
    22,
    "FORWARDED",
    "node",
    "client",
    {},
    "A message from a process on another node.",
    payload="an envelope (zray/protocol/relay.py)",
)
CANCEL_REQUEST = _transport(
    25,
    "CANCEL_REQUEST",
    "client",
    "client",
    _unchecked("number", "force", "recursive"),
    "A process that was given a reference asks the owner to cancel the task or call.",
)
ORPHANED_RESULTS = _transport(
    23,
    "ORPHANED_RESULTS",
    "node",
    "client",
    _unchecked("objects"),
    "A dead worker had stored these results for the client, but may not have reported"
    " them. The client releases those that it has not received and never will.",
)

# -- RPC stream ----------------------------------------------------------------------------------

HELLO = _rpc(
    32,
    "HELLO",
    "process",
    _unchecked("process", "role", "pid", "details"),
    "The first message on either Unix stream, which identifies the process.",
)
REGISTER_TASK_SPEC = _rpc(
    33,
    "REGISTER_TASK_SPEC",
    "client",
    {"class_no": is_count, "spec": is_task_spec},
    "Registers a function with its options. Later batches refer to it by class_no.",
)
PRELOAD = _rpc(
    107,
    "PRELOAD",
    "client",
    {"env_vars": dict_of(is_text, is_text)},
    "Starts the template for the job's workers, before any of them is needed.",
    is_request=True,
)
PUT_FUNCTION = _rpc(
    34,
    "PUT_FUNCTION",
    "client",
    {"function": is_bytes, "code": is_bytes},
    "Stores code, or its source text, in the GCS under its content hash.",
)
GET_FUNCTION = _rpc(
    35,
    "GET_FUNCTION",
    "worker",
    {"function": is_bytes},
    "Requests code by its hash. The reply, [code, job], is sent once the code is"
    " available. On a worker's first request, job has the import path of its driver.",
    is_request=True,
)
ALLOCATE = _rpc(
    36,
    "ALLOCATE",
    "process",
    {"bytes": lambda value: is_count(value) and value > 0},
    "Requests an extent. The reply is [offset, bytes, fresh, offsets of spare extents].",
    is_request=True,
)
SPARES = _rpc(
    68,
    "SPARES",
    "process",
    {"bytes": lambda value: is_count(value) and value > 0},
    "Requests spare extents of this size for the process's next objects. The reply,"
    " [offsets, offsets of fresh extents], is sent at once, and is empty unless memory is"
    " plentiful.",
    is_request=True,
)
FREE = _rpc(37, "FREE", "process", {"offsets": list_of(is_count)}, "Frees extents.")
REGISTER = _rpc(
    38,
    "REGISTER",
    "process",
    {
        "object": is_object,
        "offset": is_count,
        "bytes": is_count,
        "contained": is_objects,
        "holder": is_process,
    },
    "Registers a sealed object in this extent. The node owns the extent from now on.",
)
LEASED_TASK = _rpc(
    71,
    "LEASED_TASK",
    "worker",
    {"object": is_object, "class_no": is_count, "arguments": is_bytes},
    "Records the lineage of a large object that a leased task has produced, with arguments"
    " as in RUN. It is sent only in a cluster, after the object's REGISTER.",
)
SHARE = _rpc(
    39,
    "SHARE",
    "process",
    {"object": is_object, "outcome": or_none(is_bytes), "contained": is_objects, "first": is_flag},
    "If first is true, the reference is leaving its owner and the object directory starts"
    " to track it; outcome is null if the object is pending. Otherwise, the message"
    " supplies the outcome.",
)
ADD_REF = _rpc(
    40,
    "ADD_REF",
    "process",
    {"objects": is_objects, "certain": is_flag},
    "Adds a reference of the sender to each object. If certain is true, the message is a"
    " request, and the reply lists the objects that no longer exist.",
)
ADD_NESTED_REFS = _rpc(
    41,
    "ADD_NESTED_REFS",
    "process",
    {"object": is_object, "objects": is_objects, "holder": is_process},
    "A result that is being sent directly to its holder contains references to these objects.",
)
TRANSFER_REFS = _rpc(
    58,
    "TRANSFER_REFS",
    "client",
    {"process": is_process, "objects": is_objects},
    "Adds a reference to each object on behalf of another process, which is about to"
    " receive them as arguments.",
)
REMOVE_REF = _rpc(
    55,
    "REMOVE_REF",
    "process",
    {"deltas": list_of(row_of(is_object, is_integer)), "results": is_objects},
    "Releases references. deltas has [object or actor, count] pairs. results lists the"
    " results stored for this process that it releases or never received; releasing those"
    " is idempotent. The node applies the message after everything that any process wrote"
    " before it.",
)
FORWARD = _rpc(
    64,
    "FORWARD",
    "client",
    _unchecked("envelope"),
    "A message for a process on another node (zray/protocol/relay.py).",
)
LOCATE = _rpc(
    42,
    "LOCATE",
    "process",
    {"objects": is_objects, "purpose": is_purpose, "ticket": is_count},
    "Asks for the locations of objects. The node replies with LOCATED on the transport as"
    " each object becomes local or, if the purpose is PLACE, exists anywhere. purpose is 0"
    " for get, 1 for argument, 2 for prefetch and 3 for place. ticket increases with each"
    " LOCATE of the process.",
)
UNPINNED = _rpc(
    43,
    "UNPINNED",
    "process",
    {"objects": is_objects},
    "The sender has forgotten the locations of these objects, so they may be moved or spilled.",
)
BLOCKED = _rpc(44, "BLOCKED", "worker", {}, "The running task is blocked and releases its CPU.")
UNBLOCKED = _rpc(45, "UNBLOCKED", "worker", {}, "The task is running again.")
CREATE_ACTOR = _rpc(
    46,
    "CREATE_ACTOR",
    "client",
    {
        "actor": is_object,
        "class_id": is_bytes,
        "options": is_actor_spec,
        "arguments": or_none(is_bytes),
    },
    "Creates an actor. The message is a request if the actor has a name, and one-way"
    " otherwise. If arguments is null, they follow in ACTOR_ARGUMENTS.",
)
ACTOR_ARGUMENTS = _rpc(
    63,
    "ACTOR_ARGUMENTS",
    "client",
    {"actor": is_object, "arguments": or_none(is_bytes), "error": is_bytes},
    "Supplies the resolved arguments of an actor's constructor. If arguments is null, one"
    " of them failed with this error, and the actor will never start.",
)
WATCH_ACTOR = _rpc(
    47,
    "WATCH_ACTOR",
    "process",
    {"actor": is_object},
    "The sender has a handle: the node adds a reference to the actor and sends its ACTOR_STATE.",
)
KILL_ACTOR = _rpc(
    48,
    "KILL_ACTOR",
    "process",
    {"actor": is_object, "no_restart": is_flag},
    "Kills an actor. The reply is sent once the incarnation has ended, and counts the"
    " incarnations as ACTOR_REPLY does.",
    is_request=True,
)
NAMED_ACTOR = _rpc(
    49,
    "NAMED_ACTOR",
    "process",
    {"name": is_text, "namespace": is_text, "holder_ref": is_object},
    "Looks up a named actor. The reply is [actor, options] or null. The sender's object"
    " `holder_ref` references the actor until that object is released.",
    is_request=True,
)
LIST_NAMED = _rpc(
    50,
    "LIST_NAMED",
    "process",
    {"namespace": or_none(is_text)},
    "Requests the names of the live actors in a namespace, or in all if namespace is null.",
    is_request=True,
)
CANCEL = _rpc(
    51,
    "CANCEL",
    "process",
    {
        "worker": or_none(is_process),
        "first": is_task_number,
        "item": is_count,
        "force": is_flag,
        "recursive": is_flag,
        "name": is_text,
    },
    "Cancels a task of the sender. worker is the leased worker that has the task, or null"
    " if the node has it. name is used in the error.",
)
STEAL_REPLY = _rpc(
    52,
    "STEAL_REPLY",
    "worker",
    {"ranges": list_of(is_stolen_range)},
    "The reply to STEAL_REQUEST: unstarted ranges [client, first, low, high] that the"
    " worker gives up.",
)
LOAD_FAILED = _rpc(
    108,
    "LOAD_FAILED",
    "worker",
    {
        "client": is_process,
        "first": is_count,
        "low": is_count,
        "high": is_count,
        "failed_high": is_count,
        "is_code": is_flag,
        "reason": is_text,
        "error": is_bytes,
    },
    "The worker returns the unstarted items [low, high), because it cannot load the code or the"
    " arguments of those before failed_high. error is their outcome if no other node can.",
)
ACTOR_LOAD_FAILED = _rpc(
    109,
    "ACTOR_LOAD_FAILED",
    "worker",
    {"actor": is_object, "incarnation": is_count, "error": is_bytes},
    "The worker lacks the actor's class, arguments or directory, and has run none of its calls."
    " error is the cause of its death if no other node has them.",
)
LEASE = _rpc(
    53, "LEASE", "client", {"class_no": is_count}, "Requests an idle worker to call directly."
)
RETURN_LEASE = _rpc(54, "RETURN_LEASE", "client", {"worker": is_process}, "Returns a worker lease.")
KV = _rpc(
    56,
    "KV",
    "process",
    {"op": is_text, "arguments": list_of(anything)},
    "Requests an operation on the GCS key-value table: put, get, delete, exists or keys.",
    is_request=True,
)
GROUP = _rpc(
    67,
    "GROUP",
    "process",
    {"op": is_text, "arguments": list_of(anything)},
    "Requests an operation on placement groups.",
    is_request=True,
)
ACTOR_EXIT = _rpc(
    60,
    "ACTOR_EXIT",
    "worker",
    {"actor": is_object, "cause": is_bytes, "reason": is_end_reason},
    "The actor has ended, either by itself or after END_ACTOR. The cause is the error for its"
    " callers, and is empty after END_ACTOR.",
)
ACTOR_CRASHED = _rpc(
    105,
    "ACTOR_CRASHED",
    "worker",
    {
        "actor": is_object,
        "incarnation": is_count,
        "summary": is_text,
        "error": is_bytes,
        "calls": list_of(row_of(is_process, is_count)),
        "started": dict_of(is_process, is_count),
    },
    "An incarnation has raised an exception that its RestartPolicy lists, and starts no more calls."
    " calls has the [caller, number] of each call that raised it, and is empty for __init__."
    " started has each caller's last call that had started.",
)
ACTOR_UPGRADED = _rpc(
    74,
    "ACTOR_UPGRADED",
    "worker",
    {
        "actor": is_object,
        "class_id": is_bytes,
        "class_name": is_text,
        "methods": dict_of(is_text, anything),
        "script_modules": is_script_modules,
    },
    "The actor runs another class from now on.",
)
ACTOR_KILLED = _rpc(
    66,
    "ACTOR_KILLED",
    "worker",
    {"actor": is_object, "incarnation": is_count},
    "The reply to END_ACTOR with killed set: that incarnation starts no more calls.",
)
HAS_DURABLE_STATE = _rpc(
    77,
    "HAS_DURABLE_STATE",
    "process",
    {"namespace": is_text, "name": is_text},
    "Asks whether an actor of this name has state from durable=True, whether or not it runs.",
    is_request=True,
)
DELETE_DURABLE_STATE = _rpc(
    78,
    "DELETE_DURABLE_STATE",
    "process",
    {"namespace": is_text, "name": is_text},
    "Deletes all copies of the journal of a named actor that is not running, including those on"
    " nodes that return later. The reply is null.",
    is_request=True,
)
JOURNALED = _rpc(
    69,
    "JOURNALED",
    "worker",
    {"actor": is_object, "request": is_count, "objects": is_objects},
    "An actor's journal has grown. The node replicates it to the owner node, or from there"
    " to the successor, and also replicates these objects to a second node. The reply is"
    " JOURNAL_ACK.",
)
GOODBYE = _rpc(
    61,
    "GOODBYE",
    "process",
    {"failed": is_flag, "done": is_flag, "exiting": is_flag},
    "Announces a clean disconnect. A driver reports whether its program failed, and whether"
    " its process is about to exit. done is true if all its submissions have an outcome."
    " The node replies once it has forwarded the output of the driver's tasks.",
)
EVENTS = _rpc(
    62,
    "EVENTS",
    "worker",
    {"events": is_events, "stats": is_task_stats, "request": or_none(is_count)},
    "Reports errors, and work that bypassed the node. events is a packed array for the"
    " ring buffer, or empty. stats has the totals. request is the EVENTS_REQUEST that this"
    " message completes, or null.",
)
LINEAGE_RECORDS = _rpc(
    75,
    "LINEAGE_RECORDS",
    "client",
    {"records": is_bytes, "dropped": is_count},
    "Lineage records for work that bypassed the node, as a packed array. dropped counts"
    " the records that did not fit into the buffer.",
)
METRICS = _rpc(
    76,
    "METRICS",
    "client",
    {"rows": is_metrics},
    "User-defined metrics in the format of zray/protocol/metrics.py. Counters and"
    " histograms carry the change since the last message.",
)
STATE = _rpc(
    65,
    "STATE",
    "process",
    {"request": is_count, "state": dict_of(is_text, anything)},
    "The reply to STATE_REQUEST.",
)
RPC_REPLY = _row(
    81,
    "RPC_REPLY",
    "calls",
    "node",
    "process",
    _unchecked("error", "value"),
    "The reply to the pending request on this connection.",
)

# -- administration ----------------------------------------------------------------------

INSPECT = _rpc(
    57,
    "INSPECT",
    "process",
    {"what": is_text, "arguments": dict_of(is_text, anything)},
    "Queries the node's nodes, resources, actors, tasks, objects, workers, events or status.",
    is_request=True,
)
STOP = _rpc(59, "STOP", "process", {"reason": is_text}, "Stops the node.")
DRAIN_NODE = _rpc(
    70,
    "DRAIN_NODE",
    "process",
    {"node": is_process, "timeout_s": is_seconds, "force": is_flag},
    "Asks this node or another one to drain and leave its cluster.",
)
VOTERS = _rpc(
    72,
    "VOTERS",
    "process",
    {"op": is_text, "node": or_none(is_process)},
    "Requests the list of GCS voters, or adds a voter on a node, removes it, or makes it"
    " the leader.",
    is_request=True,
)
BACKUP = _rpc(
    73,
    "BACKUP",
    "process",
    {"cursor": is_bytes},
    "Requests one part of the GCS tables. The reply has the cursor of the next part; the"
    " first cursor is b''.",
    is_request=True,
)

# -- control channel -----------------------------------------------------------------------------

WELCOME = _control(
    80,
    "WELCOME",
    "process",
    _unchecked("details"),
    "The node's id, endpoint and store capacity. The message carries the segment's two"
    " descriptors.",
)
STEAL_REQUEST = _control(
    82,
    "STEAL_REQUEST",
    "worker",
    _unchecked("count"),
    "Work stealing: asks for up to count unstarted tasks back, or for all if count is null.",
)
INTERRUPT = _control(
    83,
    "INTERRUPT",
    "worker",
    _unchecked("client", "first", "item", "recursive"),
    "Cancels a running or queued task.",
)
SUPERSEDED = _control(
    91,
    "SUPERSEDED",
    "worker",
    _unchecked("client", "first", "item"),
    "Another attempt at this task has finished first. The worker stops its attempt and"
    " sends no outcome.",
)
REVOKE_LEASE = _control(
    84,
    "REVOKE_LEASE",
    "client",
    _unchecked("worker"),
    "Asks the client to return the lease as soon as the worker's task has finished.",
)
UNPIN = _control(
    85,
    "UNPIN",
    "process",
    _unchecked("objects"),
    "Asks the process to forget the locations of these objects unless they are in use. The"
    " reply is UNPINNED.",
)
EXIT = _control(
    86,
    "EXIT",
    "process",
    _unchecked("reason"),
    "Asks the process to exit once its tasks have finished.",
)
LOG = _control(
    87,
    "LOG",
    "driver",
    _unchecked("lines"),
    "Output of workers. Each line is [label, is_stderr, text].",
)
END_ACTOR = _control(
    88,
    "END_ACTOR",
    "worker",
    _unchecked("actor", "incarnation", "killed"),
    "Ends the actor after the calls that have arrived or, if killed is true, before them.",
)
RELEASE_ACTOR = _control(
    106,
    "RELEASE_ACTOR",
    "worker",
    _unchecked("actor"),
    "A journaled actor that END_ACTOR has killed in this shared worker has recovered or is dead, so"
    " the worker may release the objects that the journal names.",
)
JOURNAL_ACK = _control(
    95,
    "JOURNAL_ACK",
    "worker",
    _unchecked("actor", "calls", "started", "request"),
    "A second node has the actor's journal up to these counts of finished and started"
    " calls, and the objects that JOURNALED named.",
)
INCARNATIONS_ENDED = _control(
    94,
    "INCARNATIONS_ENDED",
    "client",
    _unchecked("incarnations"),
    "Stops calls to these ended incarnations, each [actor, incarnation].",
)
RECLAIM_STORE = _control(
    89,
    "RECLAIM_STORE",
    "process",
    {},
    "Memory is short: asks the process to free idle extents and to register its private objects.",
)
EVENTS_REQUEST = _control(
    90,
    "EVENTS_REQUEST",
    "worker",
    _unchecked("request"),
    "Asks the worker to send its EVENTS now, the last of them with this request number.",
)
STATE_REQUEST = _control(
    93,
    "STATE_REQUEST",
    "process",
    _unchecked("request", "about"),
    "Asks the process to report its running work.",
)

# -- zygote ----------------------------------------------------------------------------------------

FORK = _row(
    96,
    "FORK",
    "zygote",
    "node",
    "zygote",
    _unchecked("process", "arguments"),
    "Forks a worker. The message carries the descriptors of its stdout and stderr.",
)
FORKED = _row(
    97,
    "FORKED",
    "zygote",
    "zygote",
    "node",
    _unchecked("process", "pid"),
    "The worker's pid, or -errno if fork failed.",
)
CHILD_EXITED = _row(
    98,
    "CHILD_EXITED",
    "zygote",
    "zygote",
    "node",
    _unchecked("pid", "status"),
    "The zygote has reaped a child. status is as in waitpid(2).",
)
ZYGOTE_READY = _row(
    99,
    "ZYGOTE_READY",
    "zygote",
    "zygote",
    "node",
    _unchecked("pid"),
    "The zygote has finished its imports, so a fork now takes 2 ms.",
)
FENCE_WORKER = _row(
    100,
    "FENCE_WORKER",
    "zygote",
    "node",
    "zygote",
    _unchecked("process", "slot"),
    "Fencing: this worker runs actors, and must be paused while its slot in the lease"
    " table is expired. The first such message carries the descriptor of that table.",
)
START_TEMPLATE = _row(
    101,
    "START_TEMPLATE",
    "zygote",
    "node",
    "zygote",
    _unchecked("env_vars"),
    "Starts the process that imports the modules of `preload`. Without a job, it serves all jobs.",
)
STOP_TEMPLATES = _row(
    102,
    "STOP_TEMPLATES",
    "zygote",
    "node",
    "zygote",
    _unchecked("job"),
    "Stops the templates of a job that has ended.",
)
PRELOADED = _row(
    103,
    "PRELOADED",
    "zygote",
    "zygote",
    "node",
    _unchecked("job", "warning"),
    "A template's imports have ended. The warning is empty if the template can fork workers.",
)


MESSAGES = tuple(_rows)
NAMES = {row.kind: row.name for row in MESSAGES}
REQUESTS = frozenset(row.kind for row in MESSAGES if row.is_request)
