"""What `zray-node lineage` does.

What    Asks the nodes how an object came to be, and prints it as a tree or JSON, or draws it.
Never   knows more than the nodes have said; changes anything.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from typing import Any

from zray import errors
from zray.launch.admin_client import Observer
from zray.protocol.ids import PROCESS_ID_BYTES, node_of, owner_of

from .lineage_graph import Lineage, Notes
from .lineage_svg import svg
from .lineage_text import notes, said, title, tree

Ask = Callable[..., Any]

_ACTORS_MAX = 10_000
_ROUNDS_MAX = 8
_ROWS_MAX = 1_000_000
"""Of the ledgers of one home: what lies behind them is said to be missing."""


def lineage(directory: str, identity: str, *, picture: str | None, as_json: bool) -> int:
    """Print how an object came to be; returns the exit code.

    Args:
        directory: of the node that is asked.
        identity: of the object, or the beginning of its id.
        picture: a file for an SVG; None: none is made.
        as_json: print JSON instead of a tree.

    Raises:
        UserError: nothing is known of it.
    """
    with Observer(directory) as observer:
        found = lineage_of(observer.ask, identity)
    if picture is not None:
        with open(picture, "w", encoding="utf-8") as file:
            file.write(svg(found))
    if as_json:
        print(json.dumps(_plain(found)))
    elif picture is None:
        print(tree(found))
    else:
        print(f"{len(found.steps)} steps are drawn in {picture}", file=sys.stderr)
    return 0


def lineage_of(ask: Ask, text: str) -> Lineage:
    """Return how an object came to be.

    Args:
        ask: puts a question of INSPECT to a node.
        text: its id in hex, whole, its beginning, or PROCESS:NUMBER.

    Raises:
        UserError: no one object is meant, or nothing is known of it.
    """
    root = ask("identify", id=text)
    if len(root) == PROCESS_ID_BYTES:
        raise errors.UserError(f"{text} is a process or a node: give the id of a ref (ref.hex())")
    found = _read(ask, root)
    if found.steps[found.root].kind:
        return found
    said_of_it = ask("why", id=root.hex())["steps"][0]
    found = _read(ask, root)  # Its node may have heard of its task only since it was asked first.
    step = found.steps[found.root]
    if not step.kind and said_of_it["state"] == "READY":
        step.kind = "put"
    if step.kind:
        return found
    home = node_of(owner_of(root)).hex()
    raise errors.UserError(
        f"nobody knows what has made {root.hex()}: {said_of_it['text']}. Lineage goes with the"
        f" program it is of; that of a dead node is had from others while they keep a copy (its"
        f" node is {home})"
    )


def _read(ask: Ask, root: bytes) -> Lineage:
    """Ask all nodes that know something of how it came to be."""
    found = Lineage(root)
    found.lived(ask("state", of="actors", limit=_ACTORS_MAX, detail=True)["rows"])
    for _round in range(_ROUNDS_MAX):
        while (home := found.home_wanted()) is not None:
            found.homes[home] = _notes_of(ask, home, found.missing)
        wanted = found.runs_wanted()
        if not wanted:
            break
        answer = ask("lineage", part="runs", nodes=[], about={"ids": wanted})
        found.missing.update(answer["missing"])
        for rows in answer["rows"].values():
            found.ran(rows)
    return found


def _notes_of(ask: Ask, home: bytes, missing: dict[str, str]) -> Notes:
    """Read the ledgers of a home: its own, or of a dead node the copies that others keep."""
    notes = Notes()
    answer = ask("lineage", part="ledgers", nodes=[home], about={"home": home})
    missing.update(answer["missing"])
    if not answer["rows"]:
        answer = ask("lineage", part="ledgers", nodes=[], about={"home": home})
    kept: dict[tuple[int, str], tuple[int, int, bytes]] = {}
    for keeper, rows in answer["rows"].items():
        for incarnation, job, first, end in rows:
            copy = (end, first, bytes.fromhex(keeper))
            kept[incarnation, job] = max(copy, kept.get((incarnation, job), copy))
    rows_left = _ROWS_MAX
    for (incarnation, job), (_end, position, keeper) in kept.items():
        about = {"home": home, "incarnation": incarnation, "job": job}
        while position >= 0 and rows_left > 0:
            part = ask(
                "lineage", part="ledger", nodes=[keeper], about={**about, "position": position}
            )
            missing.update(part["missing"])
            ((position, *rows),) = part["rows"].values() or ([-1],)
            notes.read(rows)
            rows_left -= len(rows)
    if rows_left <= 0:
        missing[home.hex()] = f"its ledgers are longer than the {_ROWS_MAX} rows that are read"
    notes.settle()
    return notes


def _plain(found: Lineage) -> dict[str, Any]:
    """Return it as plain types."""
    return {
        "root": found.root.hex(),
        "steps": [
            {
                "id": step.identity.hex(),
                "kind": step.kind,
                "name": step.name,
                "text": title(step) + said(step),
                "links": [{"how": label, "to": other.hex()} for label, other in step.links],
                "refs_left_out": step.takes_more,
                "earlier_calls": step.earlier,
                "run": None
                if step.run is None
                else {
                    name: step.run[name]
                    for name in ("worker", "started_at", "duration_s", "failed", "together")
                },
            }
            for step in found.steps.values()
        ],
        "left_out": found.left_out,
        "missing": notes(found),
    }
