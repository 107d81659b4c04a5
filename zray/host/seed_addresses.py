"""Where the GCS of a cluster may be, when the node that somebody was told of is gone.

What    remember() writes beside a cluster's keys where its voters are, recall() reads it for who
        starts later: a driver, a node that joins again. Those that were voters once stay on the
        list, so that their addresses still name the cluster.
Never   says who leads, or whether anybody is there.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterable, Sequence

_NAME = "voters.json"
_ADDRESSES_MAX = 32


def remember(folder: str, voters: Sequence[str]) -> None:
    """Write down the voters' addresses, those known before behind them.

    Args:
        folder: of the cluster's keys.
        voters: "tcp://HOST:PORT" each.

    Raises OSError where the folder can't be written.
    """
    before = recall(folder)
    known = list(dict.fromkeys((*voters, *before)))[:_ADDRESSES_MAX]
    if known == before:
        return
    with tempfile.NamedTemporaryFile("w", dir=folder, delete=False) as file:  # Of mode 0600.
        json.dump(known, file)
    os.replace(file.name, os.path.join(folder, _NAME))


def recall(folder: str, of: Iterable[str] | None = None) -> list[str]:
    """Return where the cluster's voters were last, and before.

    Args:
        folder: of the cluster's keys.
        of: addresses of nodes; where none of them is on the list it is of another cluster, and
            nothing is returned. None: whatever it is.
    """
    try:
        with open(os.path.join(folder, _NAME)) as file:
            found = json.load(file)
    except (OSError, ValueError):
        return []
    known = [each for each in found if isinstance(each, str)] if isinstance(found, list) else []
    return known if of is None or not set(of).isdisjoint(known) else []
