"""Every message on one node, in one table; those between nodes are in peer_messages.py.

What    A message is one msgpack array [version, kind, payload_count, *fields], followed by
        payload_count frames that only the last reader opens. Rows say who sends it to whom,
        on which channel, with which fields. Six of them go to other nodes as well, and have
        their fields in that table too.
        mailbox   ZeroMQ's wire format: the node has its sockets, processes speak it themselves.
        calls     unix stream, process to node: in order, accepted bytes survive SIGKILL.
        lifeline  unix stream, node to process: read by a thread that never runs user code.
        zygote    unix stream between a node and the process that forks its workers.
        A new field takes its row here, who sends it, and who obeys: for the node that is named in
        brokers/handlers/process_rpc.py and brokers/handlers/process_messages.py, for a worker in
        actors/worker_loop.py.
Never   holds behaviour.
"""

from .metrics import is_metrics
from .purposes import is_purpose
from .schema import call as _call
from .schema import mail as _mail
from .schema import row as _row
from .schema import rows as _rows
from .schema import tell as _tell
from .schema import unseen as _unseen
from .task_validators import (
    is_actor_details,
    is_batch,
    is_class_spec,
    is_events,
    is_integer,
    is_objects,
    is_range,
    is_report,
    is_taken_back,
    is_tally,
    is_task_number,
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

# -- mailbox ---------------------------------------------------------------------------------------

SUBMIT = _mail(
    1,
    "SUBMIT",
    "client",
    "node",
    {"batches": list_of(is_batch)},
    "Task batches for the local scheduler: each [class_no, first, count, low, high, mode,"
    " retries], and of a task whose large arguments are elsewhere, their ids.",
    payload="one frame a batch",
)
RUN = _mail(
    2,
    "RUN",
    "node or lease holder",
    "worker",
    _unseen(
        "client", "class_no", "class_spec", "first", "count", "low", "high", "mode", "gpus", "held"
    ),
    "Run items low..high of a batch; class_spec is null where the worker knows it; mode: 1 for a"
    " map, and of lost objects that are made again 2 * (the highest return that is wanted + 1)"
    " more; held: pairs [object, outcome] that a lease holder has transferred to it.",
    payload="the batch's arguments",
)
RESULTS = _mail(
    3,
    "RESULTS",
    "worker",
    "client",
    _unseen("first", "low", "count", "special", "busy_us"),
    "Outcomes of count tasks of batch `first` from item low; special: any not plain; busy_us: what"
    " they took, 0 where none ran. The node sends those that a dead worker had noted.",
    payload="msgpack array of outcomes, or several payloads: one outcome each",
)
MAP_RESULTS = _mail(
    4,
    "MAP_RESULTS",
    "worker",
    "client",
    _unseen("first", "low", "count"),
    "Values of count items of a map batch.",
    payload="one pickled list of plain values",
)
FINISHED = _mail(
    5,
    "FINISHED",
    "worker",
    "node",
    {"reports": list_of(is_report)},
    "Reports [client, first, low, high, busy_us, items that failed, used]: these items are done.",
)
CALL = _mail(
    6,
    "CALL",
    "client",
    "worker",
    _unseen("calls", "incarnation"),
    "Calls of actors in this life, in order: [actor, number, method, returns, arguments]. The"
    " method may be packed with options of the call, and with its idempotency key. One"
    " that later calls have overtaken ends with the lowest number that may still come.",
    payload="of a call alone, within a node: [object, outcome] of what TRANSFER has named",
)
REPLIES = _mail(
    7,
    "REPLIES",
    "worker",
    "client",
    _unseen("numbers", "outcomes", "special"),
    "Outcomes of single calls, by object number.",
    payload="the outcomes, where they are long",
)
ACTOR_STATE = _mail(
    8,
    "ACTOR_STATE",
    "node",
    "client",
    _unseen("states"),
    "Each [actor, state, process, endpoint, incarnation, cause, begun]: the client's last"
    " call that had begun in the life before (for a node: by client); null: nobody knows.",
)
PROCESS_DIED = _mail(
    9,
    "PROCESS_DIED",
    "node",
    "client",
    _unseen("process", "reason"),
    "A process that the receiver had dealings with has died.",
)
RECONCILED = _mail(
    10,
    "RECONCILED",
    "node",
    "client",
    _unseen("unknown"),
    "Of the tasks asked for, those that are lost: [[first, item], ...].",
)
TASK_FAILED = _mail(
    11,
    "TASK_FAILED",
    "node",
    "client",
    _unseen("first", "items", "outcome"),
    "The node ends these items itself: crashed, cancelled or never runnable.",
)
LEASED = _mail(
    12,
    "LEASED",
    "node",
    "client",
    _unseen("class_no", "worker", "endpoint", "recalled"),
    "The client may send RUN to this idle worker itself; worker null: refused. recalled:"
    " others wait, the lease is for a turn.",
)
START_ACTOR = _mail(
    13,
    "START_ACTOR",
    "node",
    "worker",
    _unseen("actors"),
    "Each [actor, incarnation, class_id, options, arguments, owner].",
)
ACTOR_STARTED = _mail(
    14,
    "ACTOR_STARTED",
    "worker",
    "node",
    {"started": list_of(row_of(is_object, is_count, or_none(is_bytes)))},
    "Each [actor, incarnation, error or null]: its __init__ has ended.",
)
GIVEN_BACK = _mail(
    15,
    "GIVEN_BACK",
    "worker",
    "client",
    _unseen("first", "low", "high"),
    "The worker requeues these items of a lease holder's batch, which wait behind a long task.",
)
LOCATED = _mail(
    16,
    "LOCATED",
    "node",
    "client",
    _unseen("objects"),
    "Answers to LOCATE, each [object, outcome, the last ticket that the node had seen by then].",
)
YIELDED = _mail(
    17,
    "YIELDED",
    "worker",
    "client",
    _unseen("number", "index", "outcome"),
    "Item `index` of a generator; outcome null: the generator has ended before it.",
)
CONSUMED = _mail(
    18,
    "CONSUMED",
    "client",
    "worker",
    _unseen("number", "index"),
    "The consumer has taken items up to index: the generator may run on.",
)
PING = _mail(19, "PING", "process", "process", {}, "Opens a connection, wakes a poll.")
RECONCILE = _mail(
    20,
    "RECONCILE",
    "client",
    "node",
    {"tasks": list_of(is_range)},
    "Which of these [first, item] are queued, run, or have ended in a worker that lives?",
)
KEEPS_UP = _mail(
    21,
    "KEEPS_UP",
    "node",
    "client",
    _unseen("process", "keeps_up"),
    "Whether a process of the sender keeps up with its callers: while it does not, hold calls to it"
    " back.",
)
MADE_AGAIN = _mail(
    24,
    "MADE_AGAIN",
    "worker",
    "node",
    {
        "client": is_process,
        "first": is_count,
        "low": is_count,
        "count": lambda value: is_count(value) and value > 0,
        "outcomes": list_of(is_bytes),
    },
    "Outcomes of count tasks of batch `first` from item low, which ran because objects were lost:"
    " for their home, and not for who had submitted them.",
)
FORWARDED = _mail(
    22,
    "FORWARDED",
    "node",
    "client",
    {},
    "From processes of other nodes.",
    payload="an envelope (zray/protocol/relay.py)",
)
CANCEL_ASKED = _mail(
    25,
    "CANCEL_ASKED",
    "client",
    "client",
    _unseen("number", "force", "recursive"),
    "Somebody who was given a ref asks its maker to cancel the task or call.",
)
LEFT_BEHIND = _mail(
    23,
    "LEFT_BEHIND",
    "node",
    "client",
    _unseen("objects"),
    "A worker that has died had made these for the client, and may not have said so: it gives up"
    " those of which it has no word, and will get none.",
)

# -- calls -----------------------------------------------------------------------------------------

HELLO = _call(
    32,
    "HELLO",
    "process",
    _unseen("process", "role", "pid", "details"),
    "First message of either unix connection: who is this.",
)
DECLARE_CLASS = _call(
    33,
    "DECLARE_CLASS",
    "client",
    {"class_no": is_count, "spec": is_class_spec},
    "Batches name this function and these options by class_no from now on.",
)
PUT_FUNCTION = _call(
    34,
    "PUT_FUNCTION",
    "client",
    {"function": is_bytes, "code": is_bytes},
    "Code, or the source text of it, by content hash into the GCS.",
)
GET_FUNCTION = _call(
    35,
    "GET_FUNCTION",
    "worker",
    {"function": is_bytes},
    "Request: code by hash. Answered when it is there: [code, job]; job, at a worker's first"
    " request, is what its driver imports from.",
    is_request=True,
)
ALLOCATE = _call(
    36,
    "ALLOCATE",
    "process",
    {"bytes": lambda value: is_count(value) and value > 0},
    "Request: an extent. Answer [offset, bytes, fresh, offsets of spare ones].",
    is_request=True,
)
SPARES = _call(
    68,
    "SPARES",
    "process",
    {"bytes": lambda value: is_count(value) and value > 0},
    "Request: extents of this size, for what the process makes next. Answer [offsets, offsets of"
    " fresh ones], none where memory is not plentiful. Answered at once.",
    is_request=True,
)
FREE = _call(37, "FREE", "process", {"offsets": list_of(is_count)}, "Extents given back.")
REGISTER = _call(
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
    "This extent holds this sealed object; it is the node's from now on.",
)
LEASED_TASK = _call(
    71,
    "LEASED_TASK",
    "worker",
    {"object": is_object, "class_no": is_count, "arguments": is_bytes},
    "The task of a lease holder that has made this large object, for the lineage: arguments as in"
    " RUN. In a cluster only, behind its REGISTER.",
)
SHARE = _call(
    39,
    "SHARE",
    "process",
    {"object": is_object, "outcome": or_none(is_bytes), "contained": is_objects, "first": is_flag},
    "First: the reference escapes, the directory becomes its home (outcome null: pending)."
    " Later: here is the outcome.",
)
HOLD = _call(
    40,
    "HOLD",
    "process",
    {"objects": is_objects, "certain": is_flag},
    "The sender holds these; certain: a request, answered with those that are gone.",
)
HOLD_FOR = _call(
    41,
    "HOLD_FOR",
    "process",
    {"object": is_object, "objects": is_objects, "holder": is_process},
    "A result on its way to its holder by itself holds these.",
)
TRANSFER = _call(
    58,
    "TRANSFER",
    "client",
    {"process": is_process, "objects": is_objects},
    "The process holds one more unit of each, as by HOLD: arguments that are about to go to it.",
)
RELEASE = _call(
    55,
    "RELEASE",
    "process",
    {"deltas": list_of(row_of(is_object, is_integer)), "results": is_objects},
    "Pairs [object or actor, units]: references this process gives up; and what was made for"
    " it that it gives up, or has never had: once is enough, twice does no harm. Heeded after"
    " what any process wrote before it.",
)
FORWARD = _call(
    64,
    "FORWARD",
    "client",
    _unseen("envelope"),
    "For a process of another node (zray/protocol/relay.py).",
)
LOCATE = _call(
    42,
    "LOCATE",
    "process",
    {"objects": is_objects, "purpose": is_purpose, "ticket": is_count},
    "Answered by LOCATED on the mailbox, each when it is there (or, where the purpose is"
    " PLACE, when it is anywhere). purpose: 0 get, 1 argument, 2 prefetch, 3 place."
    " ticket: increases with each LOCATE of the process.",
)
UNPINNED = _call(
    43,
    "UNPINNED",
    "process",
    {"objects": is_objects},
    "The sender has forgotten where these lie: they may move or spill.",
)
BLOCKED = _call(44, "BLOCKED", "worker", {}, "The running task waits: its CPU is free.")
UNBLOCKED = _call(45, "UNBLOCKED", "worker", {}, "It runs again.")
CREATE_ACTOR = _call(
    46,
    "CREATE_ACTOR",
    "client",
    {
        "actor": is_object,
        "class_id": is_bytes,
        "options": is_actor_details,
        "arguments": or_none(is_bytes),
    },
    "A request where the actor has a name, one-way otherwise. arguments null: they follow in"
    " ACTOR_ARGUMENTS.",
)
ACTOR_ARGUMENTS = _call(
    63,
    "ACTOR_ARGUMENTS",
    "client",
    {"actor": is_object, "arguments": or_none(is_bytes), "error": is_bytes},
    "What the constructor of an actor waits for is there; arguments null: one of them is this"
    " error, and the actor will never start.",
)
WATCH_ACTOR = _call(
    47,
    "WATCH_ACTOR",
    "process",
    {"actor": is_object},
    "The sender has a handle: hold the actor, send its ACTOR_STATE.",
)
KILL_ACTOR = _call(
    48,
    "KILL_ACTOR",
    "process",
    {"actor": is_object, "no_restart": is_flag},
    "Request, answered when its life is over: as ACTOR_SAID says how many it has had.",
    is_request=True,
)
NAMED_ACTOR = _call(
    49,
    "NAMED_ACTOR",
    "process",
    {"name": is_text, "namespace": is_text, "answer": is_object},
    "Request: [actor, options] or null. The sender's object `answer` holds the actor from"
    " then on, until it is released.",
    is_request=True,
)
LIST_NAMED = _call(
    50,
    "LIST_NAMED",
    "process",
    {"namespace": or_none(is_text)},
    "Request: names of living actors; namespace null: all.",
    is_request=True,
)
CANCEL = _call(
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
    "Cancel a task of the sender; worker: who got it, where not the node; name: for its error.",
)
RECLAIMED = _call(
    52,
    "RECLAIMED",
    "worker",
    {"ranges": list_of(is_taken_back)},
    "Ranges [client, first, low, high] that the worker has not begun.",
)
LEASE = _call(
    53, "LEASE", "client", {"class_no": is_count}, "Ask for an idle worker to call directly."
)
UNLEASE = _call(54, "UNLEASE", "client", {"worker": is_process}, "Give it back.")
KV = _call(
    56,
    "KV",
    "process",
    {"op": is_text, "arguments": list_of(anything)},
    "Request: put, get, delete, exists, keys of the GCS key-value table.",
    is_request=True,
)
GROUP = _call(
    67,
    "GROUP",
    "process",
    {"op": is_text, "arguments": list_of(anything)},
    "Request: about groups.",
    is_request=True,
)
ACTOR_EXIT = _call(
    60,
    "ACTOR_EXIT",
    "worker",
    {"actor": is_object, "cause": is_bytes},
    "The actor ended itself, or was drained.",
)
ACTOR_KILLED = _call(
    66,
    "ACTOR_KILLED",
    "worker",
    {"actor": is_object, "incarnation": is_count},
    "Answer to END_ACTOR (killed): no call of that life begins any more.",
)
JOURNALED = _call(
    69,
    "JOURNALED",
    "worker",
    {"actor": is_object, "question": is_count, "objects": is_objects},
    "The journal of an actor has grown: copy it to its home, or from there to the successor;"
    " have these objects at two nodes as well. JOURNAL_KEPT answers.",
)
GOODBYE = _call(
    61,
    "GOODBYE",
    "process",
    {"failed": or_none(is_flag), "done": is_flag},
    "The EOF that follows is meant. A driver says whether its program has failed, null: its exit"
    " status will tell. It is answered: what its tasks printed is out. done: all that it has"
    " submitted has an outcome.",
)
EVENTS = _call(
    62,
    "EVENTS",
    "worker",
    {"events": is_events, "tally": is_tally, "question": or_none(is_count)},
    "What the worker ran past the node, and what was raised. events: a packed array for the ring,"
    " or nothing; tally: sums; question: the EVENTS_WANTED that all of them answer, or null.",
)
ORIGINS = _call(
    75,
    "ORIGINS",
    "client",
    {"notes": is_bytes, "dropped": is_count},
    "What was made of what: a packed array for the lineage; dropped: how many notes are in none.",
)
METRICS = _call(
    76,
    "METRICS",
    "client",
    {"rows": is_metrics},
    "Figures of users, as zray/protocol/metrics.py describes them: of counters and histograms"
    " what has been added since the last message.",
)
STATE = _call(
    65,
    "STATE",
    "process",
    {"question": is_count, "state": dict_of(is_text, anything)},
    "Answers STATE_WANTED.",
)
ANSWER = _row(
    81,
    "ANSWER",
    "calls",
    "node",
    "process",
    _unseen("error", "value"),
    "The answer to the request on this connection.",
)

# -- administration ----------------------------------------------------------------------

INSPECT = _call(
    57,
    "INSPECT",
    "process",
    {"what": is_text, "arguments": dict_of(is_text, anything)},
    "Request: nodes, resources, actors, tasks, objects, workers, events, status.",
    is_request=True,
)
STOP = _call(59, "STOP", "process", {"reason": is_text}, "End the node.")
DRAIN_NODE = _call(
    70,
    "DRAIN_NODE",
    "process",
    {"node": is_process, "timeout_s": is_seconds, "force": is_flag},
    "Have a node, this one or another, leave its cluster.",
)
VOTERS = _call(
    72,
    "VOTERS",
    "process",
    {"op": is_text, "node": or_none(is_process)},
    "Request: list the GCS processes that share the cluster's tables; or add one beside a node, or"
    " remove it, or have it lead.",
    is_request=True,
)
BACKUP = _call(
    73,
    "BACKUP",
    "process",
    {"place": is_bytes},
    "Request: a part of the cluster's tables, and where the next one begins; b'' for the first.",
    is_request=True,
)

# -- lifeline --------------------------------------------------------------------------------------

WELCOME = _tell(
    80,
    "WELCOME",
    "process",
    _unseen("details"),
    "Node id, inbox, store capacity; carries the segment's two descriptors.",
)
RECLAIM = _tell(
    82, "RECLAIM", "worker", _unseen("count"), "Give back up to count tasks not begun; null: all."
)
INTERRUPT = _tell(
    83,
    "INTERRUPT",
    "worker",
    _unseen("client", "first", "item", "recursive"),
    "Cancel a running or queued task.",
)
SUPERSEDED = _tell(
    91,
    "SUPERSEDED",
    "worker",
    _unseen("client", "first", "item"),
    "A second run of this task has ended: stop yours, and send no outcome of it.",
)
RECALL = _tell(
    84,
    "RECALL",
    "client",
    _unseen("worker"),
    "The lease is wanted back as soon as its task has ended.",
)
UNPIN = _tell(
    85,
    "UNPIN",
    "process",
    _unseen("objects"),
    "Forget where these lie unless they are in use; answer UNPINNED.",
)
EXIT = _tell(86, "EXIT", "process", _unseen("reason"), "End: if idle, when your tasks are done.")
LOG = _tell(
    87, "LOG", "driver", _unseen("lines"), "Lines of workers: each [label, is_stderr, text]."
)
END_ACTOR = _tell(
    88,
    "END_ACTOR",
    "worker",
    _unseen("actor", "incarnation", "killed"),
    "End the actor, after what has arrived for it, or (killed) before that.",
)
JOURNAL_KEPT = _tell(
    95,
    "JOURNAL_KEPT",
    "worker",
    _unseen("actor", "calls", "begun", "question"),
    "Another node has its journal up to these calls (ended, begun), and what it has named.",
)
LIVES_OVER = _tell(
    94, "LIVES_OVER", "client", _unseen("lives"), "No more calls to these: [actor, life]."
)
RECLAIM_STORE = _tell(
    89,
    "RECLAIM_STORE",
    "process",
    {},
    "Memory is short: give idle extents back, register private objects.",
)
EVENTS_WANTED = _tell(
    90,
    "EVENTS_WANTED",
    "worker",
    _unseen("question"),
    "Somebody asks what ran: send EVENTS now, the last of them with this number.",
)
STATE_WANTED = _tell(93, "STATE_WANTED", "process", _unseen("question", "about"), "What runs?")

# -- zygote ----------------------------------------------------------------------------------------

FORK = _row(
    96,
    "FORK",
    "zygote",
    "node",
    "zygote",
    _unseen("process", "arguments"),
    "Fork a worker; carries its stdout and stderr.",
)
FORKED = _row(
    97, "FORKED", "zygote", "zygote", "node", _unseen("process", "pid"), "It runs; or -errno."
)
CHILD_EXITED = _row(
    98,
    "CHILD_EXITED",
    "zygote",
    "zygote",
    "node",
    _unseen("pid", "status"),
    "Reaped: wait status as of waitpid(2).",
)
ZYGOTE_READY = _row(
    99,
    "ZYGOTE_READY",
    "zygote",
    "zygote",
    "node",
    _unseen("pid"),
    "Imports are done, forking takes 2 ms from here on.",
)
GUARD = _row(
    100,
    "GUARD",
    "zygote",
    "node",
    "zygote",
    _unseen("process", "slot"),
    "This worker hosts actors: it stands still while its slot of the table of leases is over."
    " The first one carries that table.",
)


MESSAGES = tuple(_rows)
NAMES = {row.kind: row.name for row in MESSAGES}
REQUESTS = frozenset(row.kind for row in MESSAGES if row.is_request)
