"""Every message between two nodes, in one table like that of zray/protocol/messages.py.

What    A row says all there is to say of a message but who obeys
        (brokers/handlers/peer_messages.py): its number, which roles may send it, its fields with
        the check of each, and of whom it may speak. brokers/peers/validation.py holds each message
        against its row.
        link      ZeroMQ over TCP with CURVE: a DEALER of the sender to the one ROUTER of the
                  receiver, in order for each pair of nodes. Where a node does for its processes
                  what a process does for itself, the message is the same as on their own
                  streams: to another node, a node is a client.
Never   obeys a message, or opens a payload.
Spec    docs/explanation/threat-model.md, "What members say" and "Roles".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from zray.protocol import messages

from .authorization import (
    Homes,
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
    **more: Any,
) -> int:
    """Add a row, and return its number."""
    _rows.append(LinkMessage(kind, name, senders, fields, text, **more))
    return kind


def _adopt_speaks(fields: Sequence[Any], sender: Homes, receiver: Homes) -> bool:
    """The sender has taken over the dead node, and the workers belong to the receiver."""
    home, workers = fields
    return home in sender and all(node_of(worker) in receiver for worker in workers)


def _actor_asked_speaks(fields: Sequence[Any], _sender: Homes, receiver: Homes) -> bool:
    """The actor belongs to the receiver."""
    _question, actor = fields
    return node_of(actor) in receiver


def _code_wanted_speaks(fields: Sequence[Any], _sender: Homes, receiver: Homes) -> bool:
    """The job belongs to the receiver."""
    _function, job = fields
    return home_of_job(job) in receiver


def _client_holdings_speak(fields: Sequence[Any], _sender: Homes, _receiver: Homes) -> bool:
    """A client reports only its references: only a node may report a value."""
    _homes, rows, _is_last = fields
    return all(nbytes == -1 and result is None for _object, _is_held, nbytes, result in rows)


LINK_HELLO = _row(
    112,
    "LINK_HELLO",
    _ALL,
    {"details": is_greeting},
    "The first message of a stream: who we are, where we are reached, what we have.",
    speaks=lambda fields, sender, _receiver: "refused" in fields[0] or fields[0]["node"] in sender,
)
RELAY = _row(
    114,
    "RELAY",
    _ALL,
    {},
    "What processes of ours say to processes of yours, in order.",
    payload="envelopes (zray/protocol/relay.py)",
    payloads=(1, _MANY),
)
OFFER = _row(
    156,
    "OFFER",
    _NODES,
    {"row": is_load},
    "Nothing waits here and something waits with you: our row of the load table, to BORROW by.",
    speaks=lambda fields, sender, _receiver: bool(fields[0][0] in sender),
    fenced=False,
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
        "patient": is_flag,
        "was_lost": is_flag,
    },
    "Lend us a worker that holds these resources, for a job of ours; placement: what must be"
    " free for it. patient: nobody else can, so the request may wait its turn. was_lost: for"
    " a task that has run before; who waits makes room for it.",
    speaks_as_client=borrow_speaks,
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
    "This worker takes its work from you from now on; null: there is none to spare, as our row"
    " of the load table says.",
    speaks=lent_speaks,
)
GIVE_BACK = _row(
    117,
    "GIVE_BACK",
    _USERS,
    {"worker": is_process, "spent": is_flag},
    "We need it no more; it has nothing to do. spent: nor is it to do anything else.",
    speaks=of_receiver,
)
WANTED_BACK = _row(
    118,
    "WANTED_BACK",
    _NODES,
    {"worker": is_process, "if_idle": is_flag},
    "Give it back when it has nothing to do; if_idle: or keep it, if it has.",
    speaks=of_sender,
)
TO_WORKER = _row(
    119,
    "TO_WORKER",
    _USERS,
    {"worker": is_process},
    "For the mailbox of a worker that is lent to us.",
    payload="header and payloads",
    payloads=(1, _MANY),
    speaks=of_receiver,
)
TELL_WORKER = _row(
    120,
    "TELL_WORKER",
    _USERS,
    {"worker": is_process, "packed": is_bytes},
    "For the lifeline of such a worker.",
    speaks=of_receiver,
)
END_WORKER = _row(
    121, "END_WORKER", _USERS, {"worker": is_process}, "Kill such a worker.", speaks=of_receiver
)
FROM_WORKER = _row(
    122,
    "FROM_WORKER",
    _NODES,
    {"worker": is_process, "packed": is_bytes},
    "What a worker that is lent to you has told its node of its work.",
    speaks=of_sender,
)
WORKER_DIED = _row(
    123,
    "WORKER_DIED",
    _NODES,
    {
        "worker": is_process,
        "reason": is_text,
        "begun": or_none(dict_of(is_object, dict_of(is_process, is_count))),
        "lacks_memory": is_flag,
    },
    "A worker that is lent to you has died. begun: by actor and caller, the last call that had"
    " begun there; null: nobody knows. lacks_memory: its node has stopped it, since memory ran"
    " short: its task has no retry less.",
    speaks=of_sender,
)
SUSPECTED = _row(
    151,
    "SUSPECTED",
    _USERS,
    {"worker": is_process},
    "A worker that is lent to us does not answer.",
    speaks=of_receiver,
)
STOPPED = _row(
    152,
    "STOPPED",
    _NODES,
    {"worker": is_process},
    "It was stopped: others may do what it has not begun.",
    speaks=of_sender,
)
JOURNAL_OVER = _row(
    181,
    "JOURNAL_OVER",
    _USERS,
    {"actor": is_object},
    "This actor of ours has ended: nobody needs the journal that it has left with you.",
    speaks=of_sender,
)
_PART: Mapping[str, Check] = {
    "actor": is_object,
    "file": is_count,
    "is_first": is_flag,
    "begin": is_count,
    "done": is_count,
    "begun": is_count,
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
        "life": is_count,
        "restarts_left": lambda value: is_integer(value) and value >= -1,
        "worker": or_none(row_of(is_process, is_count)),
        "journal_at": lambda value: value == b"" or is_node(value),
        "job": or_none(is_job_details),
    },
    "An actor of ours that you take on when we are dead, as it is now; worker: where it may live"
    " on, and its pid; journal_at: who has its journal; job: where its job imports from.",
)
ACTOR_OVER = _row(
    186, "ACTOR_OVER", _NODES, {"actor": is_object}, "It is dead, or will not live again."
)
ADOPT = _row(
    188,
    "ADOPT",
    _NODES,
    {"home": is_node, "workers": list_of(is_process)},
    "We have the books of this dead node: the actors in these workers of yours go on under us, and"
    " what else it had borrowed ends.",
    speaks=_adopt_speaks,
    fenced=False,
)
JOURNAL_PART = _row(
    182,
    "JOURNAL_PART",
    _NODES,
    _PART,
    "What the journal of an actor of yours has that your copy lacks, or of one of ours that you"
    " take on when we are dead; a page makes that whole.",
    payload="data and first page",
    payloads=(2, 2),  # Of whose actors is judged where it arrives: it has to live with its sender.
)
JOURNAL_GIVEN = _row(
    184,
    "JOURNAL_GIVEN",
    _USERS,
    _PART,
    "A part of the journal of this actor of ours: its next life begins with you.",
    payload="data and first page",
    payloads=(2, 2),
    speaks=of_sender,
)
JOURNAL_HAS = _row(
    183,
    "JOURNAL_HAS",
    _USERS,
    {"actor": is_object, "file": is_count, "end": is_count, "done": is_count, "begun": is_count},
    "Our copy of the journal of this actor ends there, and has so many calls.",
    speaks=of_either,
)
JOURNAL_REFUSED = _row(
    187,
    "JOURNAL_REFUSED",
    _USERS,
    {"actor": is_object, "reason": is_text},
    "We could not write the part of this actor's journal that has come last: send it again later.",
    speaks=of_either,
)
HOST_RENEW = _row(
    153,
    "HOST_RENEW",
    _NODES,
    {"stamp": is_seconds},
    "Workers of ours host actors of yours: may they go on? stamp: our clock, in seconds.",
    fenced=False,
)
HOST_RENEWED = _row(
    154,
    "HOST_RENEWED",
    _USERS,  # A driver's node is the home of the actors it has made.
    {"stamp": is_seconds, "lease_s": is_seconds},
    "For so long, from when you asked; then they stand still until you have a new lease.",
    fenced=False,
)
HOSTS_ENDED = _row(
    155,
    "HOSTS_ENDED",
    _NODES,
    {},
    "All our workers are dead: replace what they hosted.",
    fenced=False,
)
ACTOR_ASKED = _row(
    157,
    "ACTOR_ASKED",
    _ALL,
    {"question": is_count, "actor": is_object},
    "Does this actor of yours live? Answered by ACTOR_SAID when no end of it is under way.",
    speaks=_actor_asked_speaks,
)
ACTOR_SAID = _row(
    158,
    "ACTOR_SAID",
    _USERS,
    {"question": is_count, "lives": is_count, "refusal": is_text},
    "How many lives it has had; the present one goes on as long as you hold it. Or 0: it is"
    " dead, and its name free. refusal: why there is no answer, else empty.",
)
JOB_ENDED = _row(
    150,
    "JOB_ENDED",
    _ALL,
    {"job": is_job},
    "A driver of ours is gone: nothing of its job goes on.",
    speaks=lambda fields, sender, _receiver: home_of_job(fields[0]) in sender,
)
TAKE_OVER = _row(
    134,
    "TAKE_OVER",
    _NODES,  # Of what it keeps for others: a driver's node keeps nothing.
    {"objects": list_of(row_of(is_object, is_objects))},
    "We are leaving. Each [object, what its value contains] that we keep for you: bring it"
    " home, then RELEASE it.",
    speaks=rows_of_receiver,
)
ENTRUST = _row(
    141,
    "ENTRUST",
    _NODES,
    {
        "objects": list_of(row_of(is_object, is_objects, or_none(is_foreign_outcome))),
        "is_leaving": is_flag,
    },
    "Keep each [object, what its value contains, a small outcome or null: the value is here]: we"
    " are leaving, and you have our books then; or else it is to be at two nodes.",
)  # Of whose objects is not judged: it asks for no more than to keep them.
ENTRUSTED = _row(
    142,
    "ENTRUSTED",
    _NODES,
    {"objects": is_objects},
    "We have these.",
    speaks=lambda fields, sender, receiver: rows_of_either(
        [[[each] for each in fields[0]]], sender, receiver
    ),
)
INHERITS = _row(
    137,
    "INHERITS",
    _NODES,
    {"homes": list_of(is_node)},
    "We have the books of these dead nodes now: tell us what you have of their objects (HOLDINGS).",
    fenced=False,
)
HOLDINGS = _row(
    138,
    "HOLDINGS",
    _ALL,
    {
        "homes": list_of(is_node),
        "objects": list_of(row_of(is_object, is_flag, is_length, or_none(is_foreign_outcome))),
        "is_last": is_flag,
    },
    "Of the objects of these dead nodes, each [object, whether we hold it, length of the value"
    " that we keep for you or -1, or a small outcome]. is_last: that is all.",
    speaks=holdings_speak,
    speaks_as_client=_client_holdings_speak,
    fenced=False,
)
INHERITED = _row(
    139,
    "INHERITED",
    _NODES,
    {"homes": list_of(is_node)},
    "We hold what these dead nodes held of your objects, as far as that is needed.",
    fenced=False,
)
DRAIN = _row(
    135,
    "DRAIN",
    _NODES,
    {"timeout_s": is_seconds, "force": is_flag},
    "Leave, once nothing would be lost with you, within that time; force: then in any case.",
    fenced=False,
)
LEAVING = _row(
    136,
    "LEAVING",
    _NODES,
    {"waits_for": or_none(is_texts)},
    "We are leaving, and wait for these, sentences for people; null: we stay.",
    fenced=False,
)
LINEAGE = _row(
    131,
    "LINEAGE",
    _NODES,
    {"incarnation": is_count, "job": is_job, "positions": list_of(is_count)},
    "Keep a copy of what a job has submitted here: where each blob begins, and where they end.",
    payload="blobs as they lie in the ledger",
    payloads=(0, _MANY),
    fenced=False,
)
LINEAGE_KEPT = _row(
    132,
    "LINEAGE_KEPT",
    _NODES,
    {"job": is_job, "position": is_count},
    "What lies below this position of a job of yours is on our disk.",
    fenced=False,
)
LINEAGE_ENDED = _row(
    133,
    "LINEAGE_ENDED",
    _NODES,
    {"incarnation": is_count, "job": is_job},
    "A job of ours has ended: its copy can go.",
    fenced=False,
)
OUTPUT = _row(
    140,
    "OUTPUT",
    _NODES,
    {"job": is_job, "lines": list_of(row_of(is_text, is_flag, is_text))},
    "What workers of ours have printed for a job of yours: lines as in LOG.",
    speaks=lambda fields, _sender, receiver: home_of_job(fields[0]) in receiver,
)
GROUP_ASK = _row(
    163,
    "GROUP_ASK",
    _USERS,  # The group's own node asks.
    {
        "what": lambda value: value in ("PREPARE", "COMMIT", "CANCEL", "UNDO", "REMOVE"),
        "group": is_group,
        "attempt": is_count,
        "wanted": list_of(row_of(is_count, is_amounts)),
    },
    "The coordinator of placement groups says PREPARE, COMMIT, CANCEL, UNDO or REMOVE; wanted:"
    " of PREPARE, [bundle, units by resource] each.",
    fenced=False,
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
    "To it: PREPARED, COMMITTED or RELEASED; or INQUIRED: what became of this attempt?",
    fenced=False,
)
GROUP_GONE = _row(
    165,
    "GROUP_GONE",
    _USERS,
    {"group": is_group, "reason": is_text},
    "A placement group is removed: what runs in it on workers that are lent to you ends now.",
    fenced=False,
)
ROSTER = _row(
    180,
    "ROSTER",
    _NODES,  # Of the authority's key alone: brokers/peers/acl_sync.py.
    {"roster": anything},
    "The list of keys as the authority has it now (zray/net/acl.py), for who has an older one.",
    fenced=False,
)
CODE_WANTED = _row(
    124,
    "CODE_WANTED",
    _USERS,
    {"function": is_function, "job": is_job},
    "A worker of ours is to run this.",
    speaks=_code_wanted_speaks,
    fenced=False,
)
CODE = _row(
    125,
    "CODE",
    _USERS,
    {"function": is_function, "code": is_bytes, "job": or_none(is_job_details)},
    "The pickled function or class, and where its job imports from.",
    speaks=code_speaks,
    fenced=False,
)
OWNED_JOB = _row(
    147,
    "OWNED_JOB",
    _NODES,
    {"owner": or_none(is_object), "job": is_job_details},
    "Precedes a BORROW for work that outlives its driver: the actor that owns the work, and where"
    " its job imports from. The driver's node and the GCS may have forgotten the job.",
    fenced=False,
)
STORED_AT = _row(
    126,
    "STORED_AT",
    _USERS,  # Workers make what belongs to others, and programs that serve objects.
    {"object": is_object, "nbytes": is_length, "holder": is_process},
    "We keep an object of your process, or (nbytes -1) what its value contains, until you"
    " RELEASE it.",
    speaks=of_receiver,
)
LOCATE_FOREIGN = _row(
    127,
    "LOCATE_FOREIGN",
    _ALL,
    {"objects": is_objects, "purpose": is_purpose},
    "Answer with FOUND, when it is there. purpose: as in LOCATE.",
    speaks=all_of_receiver,
    fenced=False,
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
    "Each [object, outcome or null, nbytes, nodes that have it or are getting it].",
    payload="the value of the first, where we have it and it is not large",
    payloads=(0, 1),
    speaks=rows_of_sender,
    fenced=False,
)
VALUE = _row(
    189,
    "VALUE",
    _ALL,
    {"object": is_object},
    "From its home: send what you keep of it. To its home: here it is, or it has to be pulled.",
    payload="the value, where it is in memory and the link is not busy",
    payloads=(0, 1),
    speaks=of_either,
    fenced=False,
)
HOLDS_COUNTED = _row(
    129,
    "HOLDS_COUNTED",
    _ALL,
    {"count": is_count},
    "So many more HOLDs of yours are counted.",
    fenced=False,
)
COPY_GONE = _row(
    130,
    "COPY_GONE",
    _ALL,
    {"objects": is_objects},
    "We have no copy of these any more, or could not get one.",
    speaks=all_of_receiver,
    fenced=False,
)
QUERY = _row(
    160,
    "QUERY",
    _ALL,
    {"request": is_count, "what": is_text, "arguments": dict_of(is_text, anything)},
    "A question of somebody here about your node: tasks, actors, why something waits, a log.",
    fenced=False,
)
QUERY_ROWS = _row(
    161,
    "QUERY_ROWS",
    _ALL,  # Of what it has itself: a driver's node has the tasks that wait there.
    {
        "request": is_count,
        "rows": list_of(anything),
        "more": is_flag,
        "error": or_none(is_text),
        "received_at": is_seconds,
        "sent_at": is_seconds,
    },
    "A page of the answer; more: QUERY_NEXT gets the next one. The times are of your clock, in"
    " seconds since 1970, for the difference between the clocks.",
    fenced=False,
)
QUERY_NEXT = _row(
    162,
    "QUERY_NEXT",
    _ALL,
    {"request": is_count},
    "The next page; none is sent unasked.",
    fenced=False,
)
GCS_CALL = _row(
    170,
    "GCS_CALL",
    _ALL,  # brokers/gcs/permissions.py says what of it is done.
    {"offset": is_count, "nbytes": is_count},
    "To the node beside which the GCS leads: what our session says to it; a frame of so many"
    " bytes, from here on.",
    payload="a piece of the frame (brokers/gcs/wire.py)",
    payloads=(1, 1),
    fenced=False,
)
GCS_ANSWER = _row(
    171,
    "GCS_ANSWER",
    _NODES,
    {"offset": is_count, "nbytes": is_count},
    "From there: what the GCS says to your session; a frame of so many bytes, from here on.",
    payload="a piece of the frame (brokers/gcs/wire.py)",
    payloads=(1, 1),
    fenced=False,
)
GCS_AT = _row(
    172,
    "GCS_AT",
    _NODES,
    {"term": is_count, "leader": is_leader, "voters": list_of(is_address)},
    "Where the GCS is, as we know it: to all when it has changed, and to who asks it here in"
    " vain. leader: address of the node beside which it leads, or empty; voters: of all that"
    " have a vote. Of two that differ the one with the higher term counts.",
    fenced=False,
)
GCS_VOTER = _row(
    173,
    "GCS_VOTER",
    _NODES,
    {"address": is_address, "offset": is_count, "nbytes": is_count},
    "What our GCS process says to yours; a frame of so many bytes, from here on. address: where"
    " we are reached. Of no bytes: our process has ended, and begins anew.",
    payload="a piece of the frame",
    payloads=(1, 1),
    fenced=False,
)
GCS_KEEP = _row(
    174,
    "GCS_KEEP",
    _NODES,
    {"is_wanted": is_flag},
    "Have the cluster's tables, with a GCS process beside you; or have them no more. You are to"
    " remember it for your next start.",
    fenced=False,
)


LINK_MESSAGES = tuple(_rows)


# -- messages of processes that a node sends to another one ----------------------------------------


def _also(kind: int, senders: frozenset[Role], fields: Mapping[str, Check], **more: Any) -> int:
    """Add a row for a message that has its number and its meaning from the other table."""
    return _row(kind, messages.NAMES[kind], senders, fields, "", **more)


AS_CLIENT = (
    _also(
        messages.HOLD,
        _ALL,
        {"objects": is_objects, "certain": is_flag},
        speaks=all_of_receiver,
        fenced=False,
    ),
    _also(
        messages.RELEASE,
        _ALL,
        {"deltas": list_of(row_of(is_object, is_count)), "results": is_objects},
        speaks=rows_of_either,
    ),
    _also(messages.WATCH_ACTOR, _ALL, {"actor": is_object}, speaks=of_receiver),
    _also(
        messages.KILL_ACTOR,
        _USERS,
        {"actor": is_object, "no_restart": is_flag},
        speaks=of_receiver,
    ),
)
"""Of calls: what a node may send to another on behalf of its processes."""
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
        speaks=rows_of_sender,
    ),
    _also(
        messages.PROCESS_DIED,
        _USERS,
        {"process": is_process, "reason": is_text},
        speaks_as_client=of_sender,
    ),
)
"""What a home node tells another, which tells its processes."""

LINK_ROWS = {row.kind: row for row in _rows}
"""All that a node takes from another one, by number."""
UNFENCED = frozenset(row.kind for row in _rows if not row.fenced)
