"""What people ask a node, and have it do, as rows of messages.py: for zray/launch/admin_client.py.

What    Questions about tasks, actors and nodes; the end of a node.
Never   has what a program's own calls are made of.
"""

from .schema import call as _call
from .validators import (
    anything,
    dict_of,
    is_bytes,
    is_flag,
    is_process,
    is_seconds,
    is_text,
    or_none,
)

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
