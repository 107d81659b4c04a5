"""The table of messages between nodes; messages.py has those within a node.

Each row gives a message's number, the roles that may send it, a validator for each field, and the
authorization check on its ids (docs/explanation/threat-model.md). brokers/peers/validation.py
checks every message against its row, and brokers/handlers/peer_messages.py has the handlers.

link      The peer link: ZeroMQ over TCP with CURVE, as a stream of packets that resumes after a
          reconnect. It is ordered for each pair of nodes. A node that acts on behalf
          of its processes is a client of the other node, and sends the same messages as a process.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from zray.protocol import messages
from zray.protocol.codec import Message, kind_of, name_of

from .authorization import (
    Authorizer,
    OwnedNodes,
    authorize_code,
    authorize_failover_report,
    authorize_worker_grant,
    authorize_worker_request,
    either_owns,
    either_owns_rows,
    node_of_job,
    receiver_owns,
    receiver_owns_all,
    receiver_owns_rows,
    sender_owns,
    sender_owns_rows,
)
from .ids import node_of
from .peer_validators import (
    is_actor_spec,
    is_actor_state,
    is_address,
    is_function,
    is_group,
    is_handshake,
    is_integer,
    is_job,
    is_job_details,
    is_leader,
    is_length,
    is_load,
    is_node,
    is_objects,
    is_peer_outcome,
    is_texts,
)
from .purposes import is_purpose
from .roles import Role
from .schema import PeerMessage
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
_NODES_AND_CLIENTS = frozenset((Role.NODE, Role.CLIENT))
_ALL = frozenset(Role)
_UNLIMITED = 1 << 31


# -- the table -------------------------------------------------------------------------------------

_rows: list[PeerMessage] = []


def _row(
    kind: int,
    name: str,
    senders: frozenset[Role],
    fields: Mapping[str, Check],
    text: str,
    *,
    payload: str = "",
    payloads: tuple[int, int] = (0, 0),
    authorize: Authorizer | None = None,
    authorize_client: Authorizer | None = None,
    uses_barrier: bool = True,
    since: int = 1,
) -> int:
    """Add a row to the table and return its message number."""
    details = (payload, payloads, authorize, authorize_client, uses_barrier, since)
    _rows.append(PeerMessage(kind, name, senders, fields, text, *details))
    return kind


def _authorize_failover_workers(
    fields: Sequence[Any], sender: OwnedNodes, receiver: OwnedNodes
) -> bool:
    """Check that the sender has taken over the dead node and the receiver owns the workers."""
    dead_node, workers = fields
    return dead_node in sender and all(node_of(worker) in receiver for worker in workers)


def _authorize_actor_request(
    fields: Sequence[Any], _sender: OwnedNodes, receiver: OwnedNodes
) -> bool:
    """Check that the receiver owns the actor."""
    _request, actor = fields
    return node_of(actor) in receiver


def _authorize_code_request(
    fields: Sequence[Any], _sender: OwnedNodes, receiver: OwnedNodes
) -> bool:
    """Check that the receiver owns the job."""
    _function, job = fields
    return node_of_job(job) in receiver


def _authorize_client_report(
    fields: Sequence[Any], _sender: OwnedNodes, _receiver: OwnedNodes
) -> bool:
    """Check that a client reports only references: only a node may report a value."""
    _dead_nodes, rows, _is_last = fields
    return all(nbytes == -1 and result is None for _object, _is_held, nbytes, result in rows)


LINK_HELLO = _row(
    112,
    "LINK_HELLO",
    _ALL,
    {"details": is_handshake},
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
    payloads=(1, _UNLIMITED),
)
TRANSFER = _row(
    210,
    "TRANSFER",
    _ALL,
    {"header": is_bytes},
    "A message of the object transfer, from a sender that has no connection to the receiver's"
    " transfer port.",
    payload="a chunk",
    payloads=(0, 1),
    uses_barrier=False,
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
REQUEST_WORKER = _row(
    115,
    "REQUEST_WORKER",
    _NODES_AND_CLIENTS,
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
    authorize_client=authorize_worker_request,
)
WORKER_GRANTED = _row(
    116,
    "WORKER_GRANTED",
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
    authorize=authorize_worker_grant,
)
RETURN_WORKER = _row(
    117,
    "RETURN_WORKER",
    _NODES_AND_CLIENTS,
    {"worker": is_process, "spent": is_flag},
    "Returns an idle worker to its node. If spent is true, the worker must not be reused.",
    authorize=receiver_owns,
)
REVOKE_WORKER = _row(
    118,
    "REVOKE_WORKER",
    _NODES,
    {"worker": is_process, "if_idle": is_flag},
    "Asks for the worker back once it is idle. If if_idle is true, the receiver may keep a"
    " busy worker.",
    authorize=sender_owns,
)
TO_WORKER = _row(
    119,
    "TO_WORKER",
    _NODES_AND_CLIENTS,
    {"worker": is_process},
    "A message for the transport of a worker that the sender has leased.",
    payload="header and payloads",
    payloads=(1, _UNLIMITED),
    authorize=receiver_owns,
)
CONTROL_WORKER = _row(
    120,
    "CONTROL_WORKER",
    _NODES_AND_CLIENTS,
    {"worker": is_process, "packed": is_bytes},
    "A message for the control channel of a worker that the sender has leased.",
    authorize=receiver_owns,
)
CANCEL_AT_WORKER = _row(
    159,
    "CANCEL_AT_WORKER",
    _ALL,
    {
        "worker": is_process,
        "client": is_process,
        "first": is_count,
        "item": is_count,
        "recursive": is_flag,
    },
    "Cancels a task or call that a process of the sender has submitted. The sender needs no lease"
    " on the worker, because any node may call an actor.",
    authorize=lambda fields, *nodes: (
        receiver_owns(fields, *nodes) and sender_owns(fields[1:], *nodes)
    ),
)
KILL_WORKER = _row(
    121,
    "KILL_WORKER",
    _NODES_AND_CLIENTS,
    {"worker": is_process},
    "Kills a leased worker.",
    authorize=receiver_owns,
)
FROM_WORKER = _row(
    122,
    "FROM_WORKER",
    _NODES,
    {"worker": is_process, "packed": is_bytes},
    "A progress report that a worker leased to the receiver has sent to its own node.",
    authorize=sender_owns,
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
    authorize=sender_owns,
)
PROBE_WORKER = _row(
    151,
    "PROBE_WORKER",
    _NODES_AND_CLIENTS,
    {"worker": is_process},
    "A worker that the sender has leased is unresponsive: the receiver checks its process.",
    authorize=receiver_owns,
)
STOPPED = _row(
    152,
    "STOPPED",
    _NODES,
    {"worker": is_process},
    "The worker's process is stopped, so its unstarted tasks may run on other workers.",
    authorize=sender_owns,
)
JOURNAL_DELETE = _row(
    181,
    "JOURNAL_DELETE",
    _NODES_AND_CLIENTS,
    {"actor": is_object},
    "This actor of the sender has ended, so the receiver may delete its journal.",
    authorize=sender_owns,
)
_JOURNAL_PART_FIELDS: Mapping[str, Check] = {
    "actor": is_object,
    "file": is_count,
    "is_first": is_flag,
    "start": is_count,
    "done": is_count,
    "started": is_count,
}
REPLICATE_ACTOR = _row(
    185,
    "REPLICATE_ACTOR",
    _NODES,
    {
        "actor": is_object,
        "owner": is_process,
        "class_id": is_bytes,
        "options": is_actor_spec,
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
FORGET_ACTOR = _row(
    186,
    "FORGET_ACTOR",
    _NODES,
    {"actor": is_object},
    "The replicated actor is dead or will not restart.",
)
FAILOVER_WORKERS = _row(
    188,
    "FAILOVER_WORKERS",
    _NODES,
    {"dead_node": is_node, "workers": list_of(is_process)},
    "The sender has taken over this dead node. The actors in these workers of the receiver"
    " continue under the sender, and the dead node's other remote leases end.",
    authorize=_authorize_failover_workers,
    uses_barrier=False,
)
REPLICATE_JOURNAL = _row(
    190,
    "REPLICATE_JOURNAL",
    _NODES_AND_CLIENTS,
    {"actor": is_object},
    "Asks the executing node to replicate the journal of this actor of the sender now,"
    " and again whenever the actor's owner node changes.",
    authorize=sender_owns,
)
JOURNAL_PART = _row(
    182,
    "JOURNAL_PART",
    _NODES,
    _JOURNAL_PART_FIELDS,
    "Replicates the new part of an actor's journal, either to the actor's owner node or"
    " from the owner node to its successor. The journal's first page commits the part.",
    payload="data and first page",
    payloads=(2, 2),  # The handler authorizes this message: the actor must run on the sender.
)
JOURNAL_RESTORE = _row(
    184,
    "JOURNAL_RESTORE",
    _NODES_AND_CLIENTS,
    _JOURNAL_PART_FIELDS,
    "Sends part of an actor's journal to the node on which the actor will restart.",
    payload="data and first page",
    payloads=(2, 2),
    authorize=sender_owns,
)
JOURNAL_RESTORED = _row(
    193,
    "JOURNAL_RESTORED",
    _NODES_AND_CLIENTS,
    {"actor": is_object},
    "Confirms the last part of JOURNAL_RESTORE. Only now may a restart rely on the sender's copy.",
    authorize=receiver_owns,
)
JOURNAL_PART_ACK = _row(
    183,
    "JOURNAL_PART_ACK",
    _NODES_AND_CLIENTS,
    {"actor": is_object, "file": is_count, "end": is_count, "done": is_count, "started": is_count},
    "Acknowledges a journal part with the end offset and the call counts of the sender's replica.",
    authorize=either_owns,
)
JOURNAL_REFUSED = _row(
    187,
    "JOURNAL_REFUSED",
    _NODES_AND_CLIENTS,
    {"actor": is_object, "reason": is_text},
    "The sender could not write the latest part of this actor's journal. The receiver"
    " retries later.",
    authorize=either_owns,
)
LINK_JOURNAL = _row(
    191,
    "LINK_JOURNAL",
    _NODES,
    {"request": is_count, "actor": is_object, "catalog": is_text, "record": is_bytes},
    "Asks the receiver to verify the journal of the record's previous actor, and to link it to"
    " the id of this actor of the sender.",
    authorize=lambda fields, *nodes: sender_owns(fields[1:], *nodes),
)
JOURNAL_LINKED = _row(
    192,
    "JOURNAL_LINKED",
    _NODES,
    {"request": is_count, "error": is_text},
    "The reply to LINK_JOURNAL. The error is empty if the journal is ready.",
)
RENEW_ACTOR_LEASE = _row(
    153,
    "RENEW_ACTOR_LEASE",
    _NODES,
    {"stamp": is_seconds},
    "Asks to renew the lease under which the sender's workers run the receiver's actors."
    " stamp is the sender's clock, in seconds.",
    uses_barrier=False,
)
ACTOR_LEASE_RENEWED = _row(
    154,
    "ACTOR_LEASE_RENEWED",
    _NODES_AND_CLIENTS,  # A driver's own node owns the actors that the driver creates.
    {"stamp": is_seconds, "lease_s": is_seconds},
    "Renews the lease for lease_s, counted from the request. After that, the actors are"
    " paused until the next renewal.",
    uses_barrier=False,
)
WORKERS_EXITED = _row(
    155,
    "WORKERS_EXITED",
    _NODES,
    {},
    "All workers of the sender are dead, so the receiver may restart their actors.",
    uses_barrier=False,
)
ACTOR_REQUEST = _row(
    157,
    "ACTOR_REQUEST",
    _ALL,
    {"request": is_count, "actor": is_object},
    "Asks whether an actor of the receiver is alive. The reply, ACTOR_REPLY, waits until"
    " no termination of the actor is in progress.",
    authorize=_authorize_actor_request,
)
ACTOR_REPLY = _row(
    158,
    "ACTOR_REPLY",
    _NODES_AND_CLIENTS,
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
    authorize=lambda fields, sender, _receiver: node_of_job(fields[0]) in sender,
)
EVACUATE = _row(
    134,
    "EVACUATE",
    _NODES,  # A driver's own node stores no objects for other nodes.
    {"objects": list_of(row_of(is_object, is_objects))},
    "The sender is draining and stores these objects of the receiver, each [object, nested"
    " references]. The receiver pulls them and then sends REMOVE_REF.",
    authorize=receiver_owns_rows,
)
REPLICATE = _row(
    141,
    "REPLICATE",
    _NODES,
    {
        "objects": list_of(row_of(is_object, is_objects, or_none(is_peer_outcome))),
        "is_leaving": is_flag,
    },
    "Asks the receiver to keep a replica of each [object, nested references, inline"
    " outcome or null if the sender stores the value]. Either the sender is draining and"
    " the receiver is its successor, or the objects must exist on two nodes.",
)  # Any node's objects are allowed, because the message only asks the receiver to keep them.
REPLICATE_ACK = _row(
    142,
    "REPLICATE_ACK",
    _NODES,
    {"objects": is_objects},
    "The sender now has replicas of these objects.",
    authorize=lambda fields, sender, receiver: either_owns_rows(
        [[[each] for each in fields[0]]], sender, receiver
    ),
)
FAILOVER_BEGIN = _row(
    137,
    "FAILOVER_BEGIN",
    _NODES,
    {"dead_nodes": list_of(is_node)},
    "The sender has taken over these dead nodes, and asks for a FAILOVER_REPORT on their objects.",
    uses_barrier=False,
)
FAILOVER_REPORT = _row(
    138,
    "FAILOVER_REPORT",
    _ALL,
    {
        "dead_nodes": list_of(is_node),
        "objects": list_of(row_of(is_object, is_flag, is_length, or_none(is_peer_outcome))),
        "is_last": is_flag,
    },
    "Reports on the objects of these dead nodes. Each is [object, whether the sender holds"
    " a reference, size of the value that it stores or -1, inline outcome or null]."
    " is_last marks the end of the report.",
    authorize=authorize_failover_report,
    authorize_client=_authorize_client_report,
    uses_barrier=False,
)
FAILOVER_DONE = _row(
    139,
    "FAILOVER_DONE",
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
STOPPING = _row(
    169,
    "STOPPING",
    _NODES,
    {},
    "The sender stops on request, so its departure is no failure.",
    uses_barrier=False,
)
LINEAGE = _row(
    131,
    "LINEAGE",
    _NODES,
    {"incarnation": is_count, "job": is_job, "positions": list_of(is_count)},
    "Replicates a job's lineage. positions has the start of each blob and the end of the last.",
    payload="blobs as they are stored in the lineage log",
    payloads=(0, _UNLIMITED),
    uses_barrier=False,
)
LINEAGE_ACK = _row(
    132,
    "LINEAGE_ACK",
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
    authorize=lambda fields, _sender, receiver: node_of_job(fields[0]) in receiver,
)
GROUP_REQUEST = _row(
    163,
    "GROUP_REQUEST",
    _NODES_AND_CLIENTS,  # The node that owns the group sends this.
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
GROUP_REPLY = _row(
    164,
    "GROUP_REPLY",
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
GROUP_REMOVED = _row(
    165,
    "GROUP_REMOVED",
    _NODES_AND_CLIENTS,
    {"group": is_group, "reason": is_text},
    "A placement group was removed, so its work on the workers leased to the receiver ends now.",
    uses_barrier=False,
)
ACL_UPDATE = _row(
    180,
    "ACL_UPDATE",
    _NODES,  # Accepted only from the authority's key (brokers/peers/acl_sync.py).
    {"acl": anything},
    "The authority's current list of authorized keys (zray/net/acl.py), for a peer with an"
    " older one.",
    uses_barrier=False,
)
CODE_REQUEST = _row(
    124,
    "CODE_REQUEST",
    _NODES_AND_CLIENTS,
    {"function": is_function, "job": is_job},
    "Requests the code of a function that a worker of the sender must run.",
    authorize=_authorize_code_request,
    uses_barrier=False,
)
CODE = _row(
    125,
    "CODE",
    _NODES_AND_CLIENTS,
    {"function": is_function, "code": is_bytes, "job": or_none(is_job_details)},
    "The pickled function or class, and the import path of its job.",
    authorize=authorize_code,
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
    # Both workers and programs that serve objects store results for other processes.
    _NODES_AND_CLIENTS,
    {"object": is_object, "nbytes": is_length, "holder": is_process},
    "The sender stores an object for a process of the receiver, until the receiver sends"
    " REMOVE_REF. If nbytes is -1, the sender only holds the references nested in the"
    " value.",
    authorize=receiver_owns,
)
LOCATE_REMOTE = _row(
    127,
    "LOCATE_REMOTE",
    _ALL,
    {"objects": is_objects, "purpose": is_purpose},
    "Asks the owner node for locations. It sends LOCATE_REPLY once an object exists."
    " purpose is as in LOCATE.",
    authorize=receiver_owns_all,
    uses_barrier=False,
)
LOCATE_REPLY = _row(
    128,
    "LOCATE_REPLY",
    _NODES_AND_CLIENTS,
    {"objects": list_of(row_of(is_object, or_none(is_peer_outcome), is_length, list_of(is_node)))},
    "The locations of objects. Each is [object, outcome or null, nbytes, nodes that have a"
    " copy or are pulling one].",
    payload="the value of the first object, if the sender has it and it is small enough",
    payloads=(0, 1),
    authorize=sender_owns_rows,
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
    authorize=either_owns,
    uses_barrier=False,
)
ADD_REF_ACK = _row(
    129,
    "ADD_REF_ACK",
    _ALL,
    {"count": is_count},
    "Acknowledges this many more ADD_REF messages.",
    uses_barrier=False,
)
COPY_DROPPED = _row(
    130,
    "COPY_DROPPED",
    _ALL,
    {"objects": is_objects},
    "The sender has evicted its copies of these objects, or failed to pull them.",
    authorize=receiver_owns_all,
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
        "cursor": is_count,
        "error": or_none(is_text),
        "received_at": is_seconds,
        "sent_at": is_seconds,
    },
    "One page of the reply to QUERY. Unless cursor is 0, QUERY_NEXT fetches the next page."
    " The times are from the replying node's clock, in seconds since 1970, and are used to"
    " estimate clock skew.",
    uses_barrier=False,
)
QUERY_NEXT = _row(
    162,
    "QUERY_NEXT",
    _ALL,
    {"request": is_count, "cursor": is_count},
    "Requests the next page. A node sends pages only on request.",
    uses_barrier=False,
)
GCS_REQUEST = _row(
    170,
    "GCS_REQUEST",
    _ALL,  # brokers/gcs/permissions.py authorizes each command.
    {"offset": is_count, "nbytes": is_count},
    "Carries a frame of the sender's GCS session to the node of the GCS leader. nbytes is"
    " the size of the frame, and offset is the position of this fragment.",
    payload="a fragment of the frame (brokers/gcs/wire.py)",
    payloads=(1, 1),
    uses_barrier=False,
)
GCS_REPLY = _row(
    171,
    "GCS_REPLY",
    _NODES,
    {"offset": is_count, "nbytes": is_count},
    "Carries a frame from the GCS to the receiver's session, in fragments as for GCS_REQUEST.",
    payload="a fragment of the frame (brokers/gcs/wire.py)",
    payloads=(1, 1),
    uses_barrier=False,
)
GCS_LEADER = _row(
    172,
    "GCS_LEADER",
    _NODES,
    {"term": is_count, "leader": is_leader, "voters": list_of(is_address)},
    "The sender's view of the GCS. It is broadcast on a change, and sent to a node whose"
    " request came to the wrong place. leader is the address of the leader's node, or"
    " empty. voters has the addresses of all voters. The view with the higher term wins.",
    uses_barrier=False,
)
GCS_RAFT = _row(
    173,
    "GCS_RAFT",
    _NODES,
    {"address": is_address, "offset": is_count, "nbytes": is_count},
    "Carries a Raft message between GCS processes, in fragments as for GCS_REQUEST."
    " address is the sender's. An empty frame means that the sender's GCS process has"
    " restarted.",
    payload="a fragment of the frame",
    payloads=(1, 1),
    uses_barrier=False,
)
GCS_REPLICA = _row(
    174,
    "GCS_REPLICA",
    _NODES,
    {"is_wanted": is_flag},
    "Asks the receiver to start or stop a GCS replica, and to remember that across restarts.",
    uses_barrier=False,
)


PEER_MESSAGES = tuple(_rows)


# -- process messages that nodes also send to each other -----------------------------------------


def _shared_row(
    kind: type[Message], senders: frozenset[Role], fields: Mapping[str, Check], **options: Any
) -> int:
    """Add a row for a message that messages.py defines."""
    return _row(kind_of(kind), name_of(kind), senders, fields, "", **options)


AS_CLIENT = (
    _shared_row(
        messages.AddRef,
        _ALL,
        {"objects": is_objects, "certain": is_flag},
        authorize=receiver_owns_all,
        uses_barrier=False,
    ),
    _shared_row(
        messages.RemoveRef,
        _ALL,
        {"deltas": list_of(row_of(is_object, is_count)), "results": is_objects},
        authorize=either_owns_rows,
    ),
    _shared_row(messages.WatchActor, _ALL, {"actor": is_object}, authorize=receiver_owns),
    _shared_row(
        messages.KillActor,
        _NODES_AND_CLIENTS,
        {"actor": is_object, "no_restart": is_flag},
        authorize=receiver_owns,
    ),
)
"""The RPCs that a node may send to another node on behalf of its processes."""
AS_OWNER_NODE = (
    _shared_row(
        messages.ActorState,
        _NODES_AND_CLIENTS,
        {"states": list_of(is_actor_state)},
        authorize=sender_owns_rows,
    ),
    _shared_row(
        messages.ProcessDied,
        _NODES_AND_CLIENTS,
        {"process": is_process, "reason": is_text},
        authorize_client=sender_owns,
    ),
)
"""The messages that an owner node sends to another node, which passes them on to its processes."""

PEER_ROWS = {row.kind: row for row in _rows}
"""Every message that a node accepts from another node, by number."""
BARRIER_EXEMPT = frozenset(row.kind for row in _rows if not row.uses_barrier)


class RevokeWorker(Message, tag=REVOKE_WORKER):
    """The fields of REVOKE_WORKER."""

    worker: bytes
    if_idle: bool


class RenewActorLease(Message, tag=RENEW_ACTOR_LEASE):
    """The fields of RENEW_ACTOR_LEASE."""

    stamp: float


class ReplicateActor(Message, tag=REPLICATE_ACTOR):
    """The fields of REPLICATE_ACTOR."""

    actor: bytes
    owner: bytes
    class_id: bytes
    options: Any
    arguments: Any
    incarnation: int
    restarts_left: int
    worker: Any
    journal_at: Any
    job: Any


class ForgetActor(Message, tag=FORGET_ACTOR):
    """The fields of FORGET_ACTOR."""

    actor: bytes


class Output(Message, tag=OUTPUT):
    """The fields of OUTPUT."""

    job: str
    lines: list[tuple[str, bool, str]]


class ActorLeaseRenewed(Message, tag=ACTOR_LEASE_RENEWED):
    """The fields of ACTOR_LEASE_RENEWED."""

    stamp: float
    lease_s: float
