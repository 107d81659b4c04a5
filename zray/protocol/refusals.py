"""Reads from a refused message which of its sender's tasks, calls or actors wait for it.

A receiver that refuses a message fails those, because no answer would ever come. Only the fields
that name them must be valid here.
"""

from typing import Annotated, Any

import msgspec
from msgspec import Meta, Raw

from .codec import Row
from .fields import ActorId, TaskNumber
from .ids import RETURN_INDEX_MAX
from .limits import MAP_CHUNK_TASKS

_Item = Annotated[int, Meta(ge=0, le=MAP_CHUNK_TASKS)]


class _BatchHead(Row):
    class_no: Raw
    first: TaskNumber
    count: Raw
    low: _Item
    high: _Item


class SubmitHead(Row):
    """The start of SUBMIT."""

    kind: int
    batches: list[_BatchHead]


class RunHead(Row):
    """The start of RUN."""

    kind: int
    client: Raw
    class_no: Raw
    spec: Raw
    first: TaskNumber
    count: Raw
    low: _Item
    high: _Item


class _MethodCallHead(Row):
    actor: Raw
    number: TaskNumber
    method: Raw
    returns: Annotated[int, Meta(le=RETURN_INDEX_MAX)]


class CallHead(Row):
    """The start of CALL."""

    kind: int
    calls: list[_MethodCallHead]


class CreateActorHead(Row):
    """The start of CREATE_ACTOR."""

    kind: int
    actor: ActorId
    class_id: Raw
    options: dict[str, Any]


class AddRefHead(Row):
    """The start of ADD_REF."""

    kind: int
    objects: Raw
    certain: bool


def head_of[H: Row](header: bytes, head: type[H]) -> H | None:
    """Return the leading fields of a message, or None if even those are malformed."""
    try:
        return msgspec.msgpack.decode(header, type=head)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
