"""Calls that take the same kept objects as the one before them: rollouts with a policy's weights.

What    KeptArguments know how the arguments of such a call end, and which objects that means. To
        find it out anew for each call takes as long as all else that a worker does for it.
Never   holds an object: Values does, and forgets these when it lets go of one.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any, NamedTuple

from zray.protocol import outcome
from zray.session.references import Key, References


class KeptArguments(NamedTuple):
    """What a call has taken, all of it by position and from this node's memory."""

    ending: bytes
    places: list[tuple[int, bytes, Key, bytes]]
    """Of each object: its position, its id, its key, and where it lay."""


def kept_arguments(
    filled: Mapping[Any, Any], kept: Container[bytes], references: References
) -> KeptArguments | None:
    """Return them of a call that has just been read; None: it takes something else too.

    Args:
        filled: its objects, as outcome.arguments_parts() has them.
        kept: the ids of those that stay held for the next calls.
        references: of the worker.
    """
    places: list[tuple[int, bytes, Key, bytes]] = []
    for position, (identity, _found, *part) in filled.items():
        if part or identity not in kept or type(position) is not int or position < 0:
            return None
        key = references.key_of(identity)
        known = references.results.get(key)
        if known is None or known[0] != outcome.STORED:
            return None
        places.append((position, identity, key, known))
    return KeptArguments(outcome.ending(filled), places)
