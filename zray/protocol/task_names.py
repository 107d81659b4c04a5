"""Tasks that have a name each: f.options(name=f"rollout {i}").

What    Such a name stands before the arguments of its task, and goes where they go. So the tasks
        are of one class, and share batches: a class for each name costs forty plain tasks, and
        memory in three processes for as long as their submitter lives.
Never   raises over what a peer has sent: a task whose name can't be read has its function's.
"""

from __future__ import annotations

from collections.abc import Sequence

from . import outcome
from .packing import unpackb

_BYTES_MAX = 255
_NAMED, _ARGUMENTS = bytes([outcome.NAMED]), bytes([outcome.ARGUMENTS])


def head_for(name: object) -> bytes | None:
    """Return what stands before the arguments of a task with this name; None: nothing can."""
    if type(name) is not str or not name.isprintable():
        return None
    encoded = name.encode()
    return b"%b%c%b" % (_NAMED, len(encoded), encoded) if 0 < len(encoded) <= _BYTES_MAX else None


def name_in(arguments: bytes) -> str:
    """Return the name before the arguments of a task, "" where there is none."""
    try:
        while arguments[:1] == _ARGUMENTS:  # The values of refs are filled in around it.
            arguments = outcome.arguments_parts(arguments)[0]
        return arguments[2 : 2 + arguments[1]].decode() if arguments[:1] == _NAMED else ""
    except Exception:  # msgpack raises a dozen types for malformed input
        return ""


def calls_in(payload: bytes) -> list[bytes]:
    """Return the arguments of each task of a batch; none where it is malformed."""
    try:
        return list(unpackb(payload))
    except Exception:  # The same.
        return []


def name_at(calls: Sequence[bytes], item: int) -> str:
    """Return the name of one of them, as name_in() does."""
    return name_in(calls[item]) if item < len(calls) else ""
