"""Validators for the fields of peer messages, in the style of validators.py.

They check only the form of a value. authorization.py checks which ids a peer may name.
"""

from __future__ import annotations

import re
from typing import Any

from zray.protocol.codec import convert, matches
from zray.protocol.fields import Integer
from zray.protocol.rows import ActorStatus

from . import outcome
from .ids import GROUP_ID_BYTES, node_of
from .specs import check_actor_spec
from .units import is_amounts
from .validators import (
    COUNT_MAX,
    Check,
    dict_of,
    is_bytes,
    is_count,
    is_object,
    is_process,
    is_text,
    list_of,
    or_none,
    row_of,
)

_FUNCTION_BYTES = 16
_NAME_BYTES_MAX = 64
_LABELS_MAX = 256
_ADDRESS = r"tcp://(\[[0-9A-Fa-f:.%a-z]+\]|[0-9A-Za-z._-]+):[0-9]{1,5}"
_ADDRESS_LEN_MAX = 300
_JOB = r"[0-9a-f]{16}"
_INVALID_INNER_TAGS = (b"", bytes((outcome.STORED,)), bytes((outcome.WITH_REFS,)))

is_objects = list_of(is_object)
is_texts = list_of(is_text)


def is_node(value: Any) -> bool:
    return is_process(value) and node_of(value) == value


def is_job(value: Any) -> bool:
    """Check a job id, which is the id of its driver in hex."""
    return type(value) is str and re.fullmatch(_JOB, value) is not None


def is_group(value: Any) -> bool:
    """Check a placement group id."""
    return type(value) is bytes and len(value) == GROUP_ID_BYTES


def is_function(value: Any) -> bool:
    """Check the hash of a function or class."""
    return type(value) is bytes and len(value) == _FUNCTION_BYTES


def is_length(value: Any) -> bool:
    """Check an object size in bytes; -1 means unknown, or nested references only."""
    return type(value) is int and -1 <= value < COUNT_MAX


def is_peer_outcome(value: Any) -> bool:
    """Check an outcome from another node, which must not point into this node's shared memory."""
    if type(value) is not bytes:
        return False
    if value[:1] != bytes((outcome.WITH_REFS,)):
        return value[:1] != bytes((outcome.STORED,))
    try:
        contained, inner = outcome.split_refs(value)
    except Exception:  # msgpack raises a dozen types for malformed input.
        return False
    return is_objects(contained) and is_bytes(inner) and inner[:1] not in _INVALID_INNER_TAGS


def is_actor_state(row: Any) -> bool:
    """Check a row of ACTOR_STATE."""
    if not matches(row, ActorStatus):
        return False
    status = convert(row, ActorStatus)
    return is_peer_outcome(status.cause) and (
        not status.crash or is_peer_outcome(status.crash.error)
    )


def is_address(value: Any) -> bool:
    """Check a node's address, which this node will connect to."""
    return (
        type(value) is str
        and len(value) <= _ADDRESS_LEN_MAX
        and re.fullmatch(_ADDRESS, value) is not None
    )


def is_leader(value: Any) -> bool:
    """Check the address of the GCS leader's node, which is empty if there is no leader."""
    return value == "" or is_address(value)


def _is_name(value: Any) -> bool:
    """Check a node's name on the bulk port."""
    return type(value) is bytes and 0 < len(value) <= _NAME_BYTES_MAX


_is_labels = dict_of(is_text, is_text)


def is_load(value: Any) -> bool:
    """Check a load report, as NodeLoad.fields() writes it (brokers/resources/load_table.py)."""
    if type(value) is not list or len(value) not in (11, 12):
        return False
    node, incarnation, revision, total, available, labels, *numbers, state = value[:11]
    for number in (incarnation, revision, *numbers):
        if type(number) is not int or not 0 <= number < COUNT_MAX:
            return False
    return (
        is_process(node)
        and is_amounts(total)
        and is_amounts(available)
        and _is_labels(labels)
        and len(labels) <= _LABELS_MAX
        and state in ("ALIVE", "DRAINING", "DEAD")
        and all(type(python) is str and len(python) <= 16 for python in value[11:])
    )


def _dict_with(**fields: Check) -> Check:
    """Return a validator for a dict with string keys that has at least these fields."""
    return lambda value: (
        type(value) is dict
        and all(type(name) is str for name in value)
        and all(name in value and check(value[name]) for name, check in fields.items())
    )


is_job_details = _dict_with(job=is_job, cwd=or_none(is_text), path=is_texts)

_is_holder = or_none(row_of(is_text, is_bytes, is_text))
_is_rejection = _dict_with(refused=is_text, answers=is_text)
_is_welcome = _dict_with(
    node=is_node,
    address=is_address,
    to=is_text,
    answers=is_text,
    gcs=or_none(row_of(is_count, is_leader, list_of(is_address))),
    role=is_text,
    incarnation=is_count,
    losses=list_of(row_of(is_node, is_count)),
    bulk=row_of(is_address, _is_name),
    total=is_amounts,
    load=is_load,
    directory=is_text,
    hostname=is_text,
    labels=_is_labels,
)


def is_handshake(value: Any) -> bool:
    """Check the details of LINK_HELLO: a description of the peer, or its reason for a rejection."""
    return _is_rejection(value) or (_is_welcome(value) and _is_holder(value.get("journals")))


def is_integer(value: Any) -> bool:
    return matches(value, Integer)


def is_actor_spec(value: Any) -> bool:
    try:
        check_actor_spec(value)
    except ValueError:
        return False
    return True
