"""Messages between two nodes that have to do with the GCS, as rows of peer_messages.py.

What    What sessions say to the GCS and it to them, in pieces; and where it is.
Never   knows what a session says (brokers/gcs/wire.py).
"""

from __future__ import annotations

from .link_rows import LinkMessage
from .peer_validators import is_address, is_leader
from .roles import Role
from .validators import is_count, is_flag, list_of

_NODES = frozenset((Role.NODE,))

GCS_CALL, GCS_ANSWER, GCS_AT, GCS_VOTER, GCS_KEEP = 170, 171, 172, 173, 174

GCS_ROWS = (
    LinkMessage(
        GCS_CALL,
        "GCS_CALL",
        frozenset(Role),  # brokers/gcs/permissions.py says what of it is done.
        {"offset": is_count, "nbytes": is_count},
        "To the node beside which the GCS leads: what our session says to it; a frame of so many"
        " bytes, from here on.",
        payload="a piece of the frame (brokers/gcs/wire.py)",
        payloads=(1, 1),
        fenced=False,
    ),
    LinkMessage(
        GCS_ANSWER,
        "GCS_ANSWER",
        _NODES,
        {"offset": is_count, "nbytes": is_count},
        "From there: what the GCS says to your session; a frame of so many bytes, from here on.",
        payload="a piece of the frame (brokers/gcs/wire.py)",
        payloads=(1, 1),
        fenced=False,
    ),
    LinkMessage(
        GCS_AT,
        "GCS_AT",
        _NODES,
        {"term": is_count, "leader": is_leader, "voters": list_of(is_address)},
        "Where the GCS is, as we know it: to all when it has changed, and to who asks it here in"
        " vain. leader: address of the node beside which it leads, or empty; voters: of all that"
        " have a vote. Of two that differ the one with the higher term counts.",
        fenced=False,
    ),
    LinkMessage(
        GCS_VOTER,
        "GCS_VOTER",
        _NODES,
        {"address": is_address, "offset": is_count, "nbytes": is_count},
        "What our GCS process says to yours; a frame of so many bytes, from here on. address: where"
        " we are reached. Of no bytes: our process has ended, and begins anew.",
        payload="a piece of the frame",
        payloads=(1, 1),
        fenced=False,
    ),
    LinkMessage(
        GCS_KEEP,
        "GCS_KEEP",
        _NODES,
        {"is_wanted": is_flag},
        "Have the cluster's tables, with a GCS process beside you; or have them no more. You are to"
        " remember it for your next start.",
        fenced=False,
    ),
)
