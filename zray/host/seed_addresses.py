"""Caches the addresses of a cluster's voters, in its key directory.

A driver or node that starts later can thus find the cluster even if the node at its configured
address is gone. Former voters stay in the list, so that their addresses still identify the cluster.
"""

import json
import os
from collections.abc import Iterable, Sequence

from zray.host.fsync import write_atomically
from zray.protocol import knobs
from zray.protocol.sizes import first_items

_NAME = "voters.json"
_ADDRESSES_MAX = knobs.raises(32)
"""The number of current and former voters whose addresses lead to a cluster. A program that names
an older one fails to connect."""


def save(key_directory: str, voters: Sequence[str]) -> None:
    """Save the voters' addresses ahead of the known ones. Raises OSError if the write fails."""
    before = load(key_directory)
    known = first_items(
        list(dict.fromkeys((*voters, *before))),
        _ADDRESSES_MAX,
        lambda: knobs.reached("_ADDRESSES_MAX"),
    )
    if known == before:
        return
    path = os.path.join(key_directory, _NAME)
    write_atomically(path, json.dumps(known).encode(), sync=False, is_shared=True)


def load(key_directory: str, matching: Iterable[str] | None = None) -> list[str]:
    """Return the addresses of the current and former voters, newest first.

    Args:
        matching: addresses of nodes. If none of them is in the list, the list belongs to another
            cluster and the result is empty.
    """
    try:
        with open(os.path.join(key_directory, _NAME)) as file:
            stored = json.load(file)
    except OSError, ValueError:
        return []
    known = [each for each in stored if isinstance(each, str)] if isinstance(stored, list) else []
    return known if matching is None or not set(matching).isdisjoint(known) else []
