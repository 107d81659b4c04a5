"""Recognizes a checkpoint that would add only call numbers and replies to the last one.

Its calls have changed nothing, so they are answered without a write (commits.py). The decision uses
the bytes of the state and the actor's outputs. It never uses a method's name or its earlier runs.
"""

import os
from typing import NamedTuple

from xxhash import xxh3_128

from zray.serialization.instance_state import EncodedState

SMALL_STATE_BYTES = 1 << 20
_SEED = int.from_bytes(os.urandom(8))


class Outputs(NamedTuple):
    """Counters of what an actor has done outside its state."""

    journal_end: int
    next_number: int
    """Each task, call, object and timer takes a number."""
    unreplayable: int
    code: tuple[object, ...]


class LastCheckpoint(NamedTuple):
    """The part of a checkpoint that a call can change, beside the ledger."""

    outputs: Outputs
    state: bytes | int
    """The result of identity_of()."""


def identity_of(encoded: EncodedState) -> bytes | int:
    """Return the bytes of a state. A copy of a large one would double its memory, so hash that."""
    if encoded.nbytes <= SMALL_STATE_BYTES:
        return b"".join(encoded.parts)
    digest = xxh3_128(seed=_SEED)
    for part in encoded.parts:
        digest.update(part)
    return digest.intdigest()
