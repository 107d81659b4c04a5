"""The table of messages between nodes; messages.py has those within a node.

Each row gives a message's number, the roles that may send it, a validator for each field, and the
authorization check on its ids (docs/explanation/threat-model.md). brokers/peers/validation.py
checks every message against its row, and brokers/handlers/peer_messages.py has the handlers.

link      The peer link: ZeroMQ over TCP with CURVE, from a DEALER of the sender to the single
          ROUTER of the receiver. It is ordered for each pair of nodes. A node that acts on behalf
          of its processes is a client of the other node, and sends the same messages as a process.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from zray.protocol import messages

from .authorization import (
    Homes,
    Speaks,
    all_of_receiver,
    borrow_speaks,
    code_speaks,
    holdings_speak,
    home_of_job,
    lent_speaks,
    of_either,
    of_receiver,
    of_sender,
    rows_of_either,
    rows_of_receiver,
    rows_of_sender,
)
from .ids import node_of
from .peer_validators import (
    is_address,
    is_begun,
    is_foreign_outcome,
    is_function,
    is_greeting,
    is_group,
    is_job,
    is_job_details,
    is_leader,
    is_length,
    is_load,
    is_node,
    is_objects,
    is_texts,
)
from .purposes import is_purpose
from .roles import Role
from .schema import LinkMessage
from .task_validators import is_actor_details, is_integer
from .units import is_amounts
from .validators import (
    Check,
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

_NODES = frozenset((Role.NODE,))
_USERS = frozenset((Role.NODE, Role.CLIENT))
_ALL = frozenset(Role)
_MANY = 1 << 31


# -- the table -------------------------------------------------------------------------------------

_rows: list[LinkMessage] = []


def _row(
    kind: int,
    name: str,
    senders: frozenset[Role],
    fields: Mapping[str, Check],
    text: str,
    *,
    payload: str = "",
    payloads: tuple[int, int] = (0, 0),
    authorize: Speaks | None = None,
    authorize_client: Speaks | None = None,
    uses_barrier: bool = True,
    since: int = 1,
) -> int:
    """Add a row to the table and return its message number."""
    details = (payload, payloads, authorize, authorize_client, uses_barrier, since)
    _rows.append(LinkMessage(kind, name, senders, fields, text, *details))
    return kind


def _adopt_speaks(fields: Sequence[Any], sender: Homes, receiver: Homes) -> bool:
    """Check that the sender has taken over the dead node and the receiver owns the workers."""
    dead_node, workers = fields
    return dead_node in sender and all(node_of(worker) in receiver for worker in workers)


def _actor_asked_speaks(fields: Sequence[Any], _sender: Homes, receiver: Homes) -> bool:
    """Check that the receiver owns the actor."""
    _request, actor = fields
    return node_of(actor) in receiver


def _code_wanted_speaks(fields: Sequence[Any], _sender: Homes, receiver: Homes) -> bool:
    """Check that the receiver owns the job."""
    _function, job = fields
    return home_of_job(job) in receiver


def _client_holdings_speak(fields: Sequence[Any], _sender: Homes, _receiver: Homes) -> bool:
    """Check that a client reports only references: only a node may report a value."""
    _dead_nodes, rows, _is_last = fields
    return all(nbytes == -1 and result is None for _object, _is_held, nbytes, result in rows)


LINK_HELLO = _row(
    112,
    "LINK_HELLO",
    _ALL,
    {"details": is_greeting},
    "The handshake, the first message on a link: the sender's id, addresses and resources.",
    authorize=lambda fields, sender, _receiver: (
        "refused" in fields[0] or fields[0]["node"] in sender
    ),
)
RELAY = _row(
    114,
    "RELAY",
    _ALL,
    {},
    "Messages from the sender's processes to the receiver's processes, in order.",
    payload="envelopes (zray/protocol/relay.py)",
    payloads=(1, _MANY),
)
OFFER = _row(
    156,
    "OFFER",
    _NODES,
    {"row": is_load},
    "The sender is idle while the receiver has queued work. row is the sender's load"
    " report, which the receiver may follow with REQUEST_WORKER.",
    authorize=lambda fields, sender, _receiver: bool(fields[0][0] in sender),
    uses_barrier=False,
)
BORROW = _row(
    115,
    "BORROW",
    _USERS,
    {
        "request": is_count,
        "placement": is_amounts,
        "resources": is_amounts,
        "environment": list_of(row_of(is_text, is_text)),
        "for_actor": is_flag,
        "may_queue": is_flag,
        "was_lost": is_flag,
    },
    "Spillback: requests a remote lease on a worker with these resources, for a job of the"
    " sender. placement is the resources that must be free. If may_queue is true, no other"
    " node can satisfy the request, so it may wait. If was_lost is true, the task has run"
    " before and may use the resources of blocked tasks.",
    authorize_client=borrow_speaks,
)
LENT = _row(
    116,
    "LENT",
    _NODES,
    {
        "request": is_count,
        "worker": or_none(is_process),
        "pid": is_count,
        "gpus": is_texts,
        "load": or_none(is_load),
    },
    "Grants a remote lease: this worker now takes its work from the receiver. If worker is"
    " null, the sender has none to spare, and load is its current load report.",
    authorize=lent_speaks,
)
GIVE_BACK = _row(
    117,
    "GIVE_BACK",
    _USERS,
    {"worker": is_process, "spent": is_flag},
    "Returns an idle worker to its node. If spent is true, the worker must not be reused.",
    authorize=of_receiver,
)
WANTED_BACK = _row(
    118,
    "WANTED_BACK",
    _NODES,
    {"worker": is_process, "if_idle": is_flag},
    "Asks for the worker back once it is idle. If if_idle is true, the receiver may keep a"
    " busy worker.",
    authorize=of_sender,
)
TO_WORKER = _row(
    119,
    "TO_WORKER",
    _USERS,
    {"worker": is_process},
    "A message for the transport of a worker that the sender has leased.",
    payload="header and payloads",
    payloads=(1, _MANY),
    authorize=of_receiver,
)
TELL_WORKER = _row(
    120,
    "TELL_WORKER",
    _USERS,
    {"worker": is_process, "packed": is_bytes},
    "A message for the control channel of a worker that the sender has leased.",
    authorize=of_receiver,
)
END_WORKER = _row(
    121,
    "END_WORKER",
    _USERS,
    {"worker": is_process},
    "Kills a leased worker.",
    authorize=of_receiver,
)
FROM_WORKER = _row(
    122,
    "FROM_WORKER",
    _NODES,
    {"worker": is_process, "packed": is_bytes},
    "A progress report that a worker leased to the receiver has sent to its own node.",
    authorize=of_sender,
)
WORKER_DIED = _row(
    123,
    "WORKER_DIED",
    _NODES,
    {
        "worker": is_process,
        "reason": is_text,
        "started": or_none(dict_of(is_object, dict_of(is_process, is_count))),
        "lacks_memory": is_flag,
    },
    "A worker leased to the receiver has died. started has the last call that had started,"
    " by actor and caller, or is null if that is unknown. If lacks_memory is true, the"
    " node killed the worker under memory pressure, and its task does not lose a retry.",
    authorize=of_sender,
)
SUSPECTED = _row(
    151,
    "SUSPECTED",
    _USERS,
    {"worker": is_process},
    "A worker that the sender has leased is unresponsive: the receiver checks its process.",
    authorize=of_receiver,
)
STOPPED = _row(
    152,
    "STOPPED",
    _NODES,
    {"worker": is_process},
    "The worker's process is stopped, so its unstarted tasks may run on other workers.",
    authorize=of_sender,
)
JOURNAL_OVER = _row(
    181,
    "JOURNAL_OVER",
    _USERS,
    {"actor": is_object},
    "This actor of the sender has ended, so the receiver may delete its journal.",
    authorize=of_sender,
)
_PART: Mapping[str, Check] = {
    "actor": is_object,
    "file": is_count,
    "is_first": is_flag,
    "start": is_count,
    "done": is_count,
    "started": is_count,
}
ACTOR_KEPT = _row(
    185,
    "ACTOR_KEPT",
    _NODES,
    {
        "actor": is_object,
        "owner": is_process,
        "class_id": is_bytes,
        "options": is_actor_details,
        "arguments": is_bytes,
        "incarnation": is_count,
        "restarts_left": lambda value: is_integer(value) and value >= -1,
        "worker": or_none(row_of(is_process, is_count)),
        "journal_at": lambda value: value == b"" or is_node(value),
        "job": or_none(is_job_details),
    },
    "Replicates the spec and current state of an actor to the successor, which takes it"
    " over if the sender dies. worker is the [id, pid] of a worker in which the actor may"
    " survive. journal_at is the node that has its journal. job has the job's import path.",
)
ACTOR_OVER = _row(
    186,
    "ACTOR_OVER",
    _NODES,
    {"actor": is_object},
    "The replicated actor is dead or will not restart.",
)
ADOPT = _row(
    188,
    "ADOPT",
    _NODES,
    {"dead_node": is_node, "workers": list_of(is_process)},
    "The sender has taken over this dead node. The actors in these workers of the receiver"
    " continue under the sender, and the dead node's other remote leases end.",
    authorize=_adopt_speaks,
    uses_barrier=False,
)
JOURNAL_PART = _row(
    182,
    "JOURNAL_PART",
    _NODES,
    _PART,
    "Replicates the new part of an actor's journal, either to the actor's owner node or"
    " from the owner node to its successor. The journal's first page commits the part.",
    payload="data and first page",
    payloads=(2, 2),  # The handler authorizes this message: the actor must run on the sender.
)
JOURNAL_GIVEN = _row(
    184,
    "JOURNAL_GIVEN",
    _USERS,
    _PART,
    "Sends part of an actor's journal to the node on which the actor will restart.",
    payload="data and first page",
    payloads=(2, 2),
    authorize=of_sender,
)
JOURNAL_HAS = _row(
    183,
    "JOURNAL_HAS",
    _USERS,
    {"actor": is_object, "file": is_count, "end": is_count, "done": is_count, "started": is_count},
    "Acknowledges a journal part with the end offset and the call counts of the sender's replica.",
    authorize=of_either,
)
JOURNAL_REFUSED = _row(
    187,
    "JOURNAL_REFUSED",
    _USERS,
    {"actor": is_object, "reason": is_text},
    "The sender could not write the latest part of this actor's journal. The receiver"
    " retries later.",
    authorize=of_either,
)
HOST_RENEW = _row(
    153,
    "HOST_RENEW",
    _NODES,
    {"stamp": is_seconds},
    "Asks to renew the lease under which the sender's workers run the receiver's actors."
    " stamp is the sender's clock, in seconds.",
    uses_barrier=False,
)
HOST_RENEWED = _row(
    154,
    "HOST_RENEWED",
    _USERS,  # A driver's own node owns the actors that the driver creates.
    {"stamp": is_seconds, "lease_s": is_seconds},
    "Renews the lease for lease_s, counted from the request. After that, the actors are"
    " paused until the next renewal.",
    uses_barrier=False,
)
HOSTS_ENDED = _row(
    155,
    "HOSTS_ENDED",
    _NODES,
    {},
    "All workers of the sender are dead, so the receiver may restart their actors.",
    uses_barrier=False,
)
ACTOR_ASKED = _row(
    157,
    "ACTOR_ASKED",
    _ALL,
    {"request": is_count, "actor": is_object},
    "Asks whether an actor of the receiver is alive. The reply, ACTOR_REPLY, waits until"
    " no termination of the actor is in progress.",
    authorize=_actor_asked_speaks,
)
ACTOR_SAID = _row(
    158,
    "ACTOR_SAID",
    _USERS,
    {"request": is_count, "incarnations": is_count, "error": is_text},
    "The number of incarnations that the actor has had; the current one continues while"
    " the receiver holds a reference. 0 means that the actor is dead and its name is free."
    " error is empty unless the request failed.",
)
JOB_ENDED = _row(
    150,
    "JOB_ENDED",
    _ALL,
    {"job": is_job},
    "A driver on the sender has exited, so all work of its job ends.",
    authorize=lambda fields, sender, _receiver: home_of_job(fields[0]) in sender,
)
TAKE_OVER = _row(
    134,
    "TAKE_OVER",
    _NODES,  # A driver's own node stores no objects for other nodes.
    {"objects": list_of(row_of(is_object, is_objects))},
    "The sender is draining and stores these objects of the receiver, each [object, nested"
    " references]. The receiver pulls them and then sends REMOVE_REF.",
    authorize=rows_of_receiver,
)
ENTRUST = _row(
    141,
    "ENTRUST",
    _NODES,
    {
        "objects": list_of(row_of(is_object, is_objects, or_none(is_foreign_outcome))),
        "is_leaving": is_flag,
    },
    "Asks the receiver to keep a replica of each [object, nested references, inline"
    " outcome or null if the sender stores the value]. Either the sender is draining and"
    " the receiver is its successor, or the objects must exist on two nodes.",
)  # Any node's objects are allowed, because the message only asks the receiver to keep them.
ENTRUSTED = _row(
    142,
    "ENTRUSTED",
    _NODES,
    {"objects": is_objects},
    "The sender now has replicas of these objects.",
    authorize=lambda fields, sender, receiver: rows_of_either(
        [[[each] for each in fields[0]]], sender, receiver
    ),
)
INHERITS = _row(
    137,
    "INHERITS",
    _NODES,
    {"dead_nodes": list_of(is_node)},
    "The sender has taken over these dead nodes, and asks for a FAILOVER_REPORT on their objects.",
    uses_barrier=False,
)
HOLDINGS = _row(
    138,
    "HOLDINGS",
    _ALL,
    {
        "dead_nodes": list_of(is_node),
        "objects": list_of(row_of(is_object, is_flag, is_length, or_none(is_foreign_outcome))),
        "is_last": is_flag,
    },
    "Reports on the objects of these dead nodes. Each is [object, whether the sender holds"
    " a reference, size of the value that it stores or -1, inline outcome or null]."
    " is_last marks the end of the report.",
    authorize=holdings_speak,
    authorize_client=_client_holdings_speak,
    uses_barrier=False,
)
INHERITED = _row(
    139,
    "INHERITED",
    _NODES,
    {"dead_nodes": list_of(is_node)},
    "The sender now holds the references that it needs in place of these dead nodes, so"
    " the receiver may release theirs.",
    uses_barrier=False,
)
DRAIN = _row(
    135,
    "DRAIN",
    _NODES,
    {"timeout_s": is_seconds, "force": is_flag},
    "Asks the receiver to leave the cluster within the timeout, once nothing would be"
    " lost. If force is true, it leaves after the timeout in any case.",
    uses_barrier=False,
)
LEAVING = _row(
    136,
    "LEAVING",
    _NODES,
    {"waits_for": or_none(is_texts)},
    "The sender is draining. waits_for describes, in sentences, what still blocks it. null"
    " cancels the drain.",
    uses_barrier=False,
)
LINEAGE = _row(
    131,
    "LINEAGE",
    _NODES,
    {"incarnation": is_count, "job": is_job, "positions": list_of(is_count)},
    "Replicates a job's lineage. positions has the start of each blob and the end of the last.",
    payload="blobs as they are stored in the lineage log",
    payloads=(0, _MANY),
    uses_barrier=False,
)
LINEAGE_KEPT = _row(
    132,
    "LINEAGE_KEPT",
    _NODES,
    {"job": is_job, "position": is_count},
    "The job's lineage below this position is on the sender's disk.",
    uses_barrier=False,
)
LINEAGE_ENDED = _row(
    133,
    "LINEAGE_ENDED",
    _NODES,
    {"incarnation": is_count, "job": is_job},
    "A job of the sender has ended, so the receiver may delete its lineage replica.",
    uses_barrier=False,
)
OUTPUT = _row(
    140,
    "OUTPUT",
    _NODES,
    {"job": is_job, "lines": list_of(row_of(is_text, is_flag, is_text))},
    "The output of the sender's workers for a job of the receiver, with lines as in LOG.",
    authorize=lambda fields, _sender, receiver: home_of_job(fields[0]) in receiver,
)
GROUP_ASK = _row(
    163,
    "GROUP_ASK",
    _USERS,  # The node that owns the group sends this.
    {
        "what": lambda value: value in ("PREPARE", "COMMIT", "CANCEL", "UNDO", "REMOVE"),
        "group": is_group,
        "attempt": is_count,
        "bundles": list_of(row_of(is_count, is_amounts)),
    },
    "Two-phase commit for placement groups: the coordinator sends PREPARE, COMMIT, CANCEL,"
    " UNDO or REMOVE. For PREPARE, bundles lists [bundle, units by resource] pairs.",
    uses_barrier=False,
)
GROUP_SAID = _row(
    164,
    "GROUP_SAID",
    _NODES,
    {
        "what": lambda value: value in ("PREPARED", "COMMITTED", "RELEASED", "INQUIRED"),
        "group": is_group,
        "attempt": is_count,
        "ok": is_flag,
    },
    "The reply to the coordinator: PREPARED, COMMITTED or RELEASED. INQUIRED asks for the"
    " result of an attempt.",
    uses_barrier=False,
)
GROUP_GONE = _row(
    165,
    "GROUP_GONE",
    _USERS,
    {"group": is_group, "reason": is_text},
    "A placement group was removed, so its work on the workers leased to the receiver ends now.",
    uses_barrier=False,
)
ROSTER = _row(
    180,
    "ROSTER",
    _NODES,  # Accepted only from the authority's key (brokers/peers/acl_sync.py).
    {"acl": anything},
    "The authority's current list of authorized keys (zray/net/acl.py), for a peer with an"
    " older one.",
    uses_barrier=False,
)
CODE_WANTED = _row(
    124,
    "CODE_WANTED",
    _USERS,
    {"function": is_function, "job": is_job},
    "Requests the code of a function that a worker of the sender must run.",
    authorize=_code_wanted_speaks,
    uses_barrier=False,
)
CODE = _row(
    125,
    "CODE",
    _USERS,
    {"function": is_function, "code": is_bytes, "job": or_none(is_job_details)},
    "The pickled function or class, and the import path of its job.",
    authorize=code_speaks,
    uses_barrier=False,
)
OWNED_JOB = _row(
    147,
    "OWNED_JOB",
    _NODES,
    {"owner": or_none(is_object), "job": is_job_details},
    "Precedes a REQUEST_WORKER for work that outlives its driver, with the actor that owns"
    " the work and the job's import path. The driver's node and the GCS may have forgotten"
    " the job.",
    uses_barrier=False,
)
STORED_AT = _row(
    126,
    "STORED_AT",
    _USERS,  # Both workers and programs that serve objects store results for other processes.
    {"object": is_object, "nbytes": is_length, "holder": is_process},
    "The sender stores an object for a process of the receiver, until the receiver sends"
    " REMOVE_REF. If nbytes is -1, the sender only holds the references nested in the"
    " value.",
    authorize=of_receiver,
)
LOCATE_FOREIGN = _row(
    127,
    "LOCATE_FOREIGN",
    _ALL,
    {"objects": is_objects, "purpose": is_purpose},
    "Asks the owner node for locations. It sends LOCATE_REPLY once an object exists."
    " purpose is as in LOCATE.",
    authorize=all_of_receiver,
    uses_barrier=False,
)
FOUND = _row(
    128,
    "FOUND",
    _USERS,
    {
        "objects": list_of(
            row_of(is_object, or_none(is_foreign_outcome), is_length, list_of(is_node))
        )
    },
    "The locations of objects. Each is [object, outcome or null, nbytes, nodes that have a"
    " copy or are pulling one].",
    payload="the value of the first object, if the sender has it and it is small enough",
    payloads=(0, 1),
    authorize=rows_of_sender,
    uses_barrier=False,
)
VALUE = _row(
    189,
    "VALUE",
    _ALL,
    {"object": is_object},
    "From the owner node, a request for the value that the receiver stores. To the owner"
    " node, the reply; without a payload, the value must be pulled.",
    payload="the value, if it is in memory and the link is not busy",
    payloads=(0, 1),
    authorize=of_either,
    uses_barrier=False,
)
HOLDS_COUNTED = _row(
    129,
    "HOLDS_COUNTED",
    _ALL,
    {"count": is_count},
    "Acknowledges this many more ADD_REF messages.",
    uses_barrier=False,
)
COPY_GONE = _row(
    130,
    "COPY_GONE",
    _ALL,
    {"objects": is_objects},
    "The sender has evicted its copies of these objects, or failed to pull them.",
    authorize=all_of_receiver,
    uses_barrier=False,
)
QUERY = _row(
    160,
    "QUERY",
    _ALL,
    {"request": is_count, "what": is_text, "arguments": dict_of(is_text, anything)},
    "A state query about the receiver: its tasks, its actors, why something is waiting, or a log.",
    uses_barrier=False,
)
QUERY_ROWS = _row(
    161,
    "QUERY_ROWS",
    _ALL,  # A driver's own node also replies, because tasks wait there.
    {
        "request": is_count,
        "rows": list_of(anything),
        "more": is_flag,
        "error": or_none(is_text),
        "received_at": is_seconds,
        "sent_at": is_seconds,
    },
    "One page of the reply to QUERY. If more is true, QUERY_NEXT fetches the next page."
    " The times are from the replying node's clock, in seconds since 1970, and are used to"
    " estimate clock skew.",
    uses_barrier=False,
)
QUERY_NEXT = _row(
    162,
    "QUERY_NEXT",
    _ALL,
    {"request": is_count},
    "Requests the next page. A node sends pages only on request.",
    uses_barrier=False,
)
GCS_CALL = _row(
    170,
    "GCS_CALL",
    _ALL,  # brokers/gcs/permissions.py authorizes each command.
    {"offset": is_count, "nbytes": is_count},
    "Carries a frame of the sender's GCS session to the node of the GCS leader. nbytes is"
    " the size of the frame, and offset is the position of this fragment.",
    payload="a fragment of the frame (brokers/gcs/wire.py)",
    payloads=(1, 1),
    uses_barrier=False,
)
GCS_ANSWER = _row(
    171,
    "GCS_ANSWER",
    _NODES,
    {"offset": is_count, "nbytes": is_count},
    "Carries a frame from the GCS to the receiver's session, in fragments as for GCS_REQUEST.",
    payload="a fragment of the frame (brokers/gcs/wire.py)",
    payloads=(1, 1),
    uses_barrier=False,
)
GCS_AT = _row(
    172,
    "GCS_AT",
    _NODES,
    {"term": is_count, "leader": is_leader, "voters": list_of(is_address)},
    "The sender's view of the GCS. It is broadcast on a change, and sent to a node whose"
    " request came to the wrong place. leader is the address of the leader's node, or"
    " empty. voters has the addresses of all voters. The view with the higher term wins.",
    uses_barrier=False,
)
GCS_VOTER = _row(
    173,
    "GCS_VOTER",
    _NODES,
    {"address": is_address, "offset": is_count, "nbytes": is_count},
    "Carries a Raft message between GCS processes, in fragments as for GCS_REQUEST."
    " address is the sender's. An empty frame means that the sender's GCS process has"
    " restarted.",
    payload="a fragment of the frame",
    payloads=(1, 1),
    uses_barrier=False,
)
GCS_KEEP = _row(
    174,
    "GCS_KEEP",
    _NODES,
    {"is_wanted": is_flag},
    "Asks the receiver to start or stop a GCS replica, and to remember that across restarts.",
    uses_barrier=False,
)


LINK_MESSAGES = tuple(_rows)


# -- process messages that nodes also send to each other -----------------------------------------


def _also(kind: int, senders: frozenset[Role], fields: Mapping[str, Check], **options: Any) -> int:
    """Add a row for a message that messages.py defines."""
    return _row(kind, messages.NAMES[kind], senders, fields, "", **options)


AS_CLIENT = (
    _also(
        messages.HOLD,
        _ALL,
        {"objects": is_objects, "certain": is_flag},
        authorize=all_of_receiver,
        uses_barrier=False,
    ),
    _also(
        messages.RELEASE,
        _ALL,
        {"deltas": list_of(row_of(is_object, is_count)), "results": is_objects},
        authorize=rows_of_either,
    ),
    _also(messages.WATCH_ACTOR, _ALL, {"actor": is_object}, authorize=of_receiver),
    _also(
        messages.KILL_ACTOR,
        _USERS,
        {"actor": is_object, "no_restart": is_flag},
        authorize=of_receiver,
    ),
)
"""The RPCs that a node may send to another node on behalf of its processes."""
AS_HOME = (
    _also(
        messages.ACTOR_STATE,
        _USERS,
        {
            "states": list_of(
                row_of(
                    is_object,
                    is_text,
                    or_none(is_process),
                    or_none(is_text),
                    is_count,
                    or_none(is_foreign_outcome),
                    is_begun,
                )
            )
        },
        authorize=rows_of_sender,
    ),
    _also(
        messages.PROCESS_DIED,
        _USERS,
        {"process": is_process, "reason": is_text},
        authorize_client=of_sender,
    ),
)
"""The messages that an owner node sends to another node, which passes them on to its processes."""

LINK_ROWS = {row.kind: row for row in _rows}
"""Every message that a node accepts from another node, by number."""
UNFENCED = frozenset(row.kind for row in _rows if not row.fenced)
