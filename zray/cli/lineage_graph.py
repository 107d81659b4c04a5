"""How an object came to be: the tasks, calls and actors behind it, and what ties them together.

What    Notes has what ledgers say of a home's clients, Lineage goes from an object to what it was
        made of. It says which homes it has to know, and which runs it asks about; the shell
        (lineage.py) asks the nodes.
Never   asks anybody, or grows beyond STEPS_MAX: what is left out is counted.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

from zray._records import define
from zray.errors import RemoteProtocolError
from zray.protocol.arguments import UNKNOWN_ITEM, references_in_batch
from zray.protocol.ids import node_of, number_of, object_id, owner_of, task_of
from zray.protocol.method_names import name_of
from zray.protocol.packing import unpackb

STEPS_MAX = 200
TAKES_MAX = 20
"""Refs of one call that are followed."""

TAKES, AFTER, BY = "takes", "after", "submitted by"
"""What ties a step to another one: an argument, the call before it, the run that submitted it."""


@define
class Step:
    """A task, a call, an actor, or an object that none of these has made."""

    identity: bytes
    links: list[tuple[str, bytes]]
    kind: str = ""
    """task, call, actor or put; empty where nobody knows."""
    name: str = ""
    takes_more: int = 0
    """Refs that are not among the links."""
    earlier: int = 0
    """Calls of the same actor before those that are shown."""
    run: dict[str, Any] | None = None
    """Where and when it ran."""


class Notes:
    """What the ledgers of one home say of what its clients have submitted."""

    def __init__(self) -> None:
        self.names: dict[tuple[bytes, int], str] = {}
        self.batches: dict[bytes, list[tuple[int, int, int, dict[int, list[bytes]]]]] = {}
        """By client: (first, count, class, refs by item) of each batch."""
        self.called: dict[tuple[bytes, int], tuple[Any, Any]] = {}
        """By client and number: what was called, and its refs."""
        self.parents: dict[tuple[bytes, int], bytes] = {}
        """By client and number, of a map the negative of its batch: the run that submitted it."""
        self.dropped = 0
        """Notes that were never kept, or can't be read."""

    def read(self, rows: Iterable[Any]) -> None:
        """Take in rows as brokers/state_api/lineage_rows.py gives them."""
        for kind, client, *rest in rows:
            if kind == "class":
                task_class, name = rest
                self.names[client, task_class] = name
            elif kind == "tasks":
                task_class, first, count, refs = rest
                self.dropped += refs is None
                row = (first, count, task_class, {item: ids for item, ids in refs or ()})
                self.batches.setdefault(client, []).append(row)
            else:
                packed, dropped = rest
                self.dropped += dropped
                self._read_origins(client, packed)

    def _read_origins(self, client: bytes, packed: bytes) -> None:
        """Take in notes as the client has packed them (zray/client/lineage_reporter.py)."""
        try:
            for first, *rest in unpackb(packed, strict_map_key=False):
                if isinstance(first, bytes):
                    self.parents.update(((client, number), first) for number in rest[0])
                else:
                    what, refs = rest
                    self.called[client, first] = what, refs
        except Exception:  # msgpack raises a dozen types for malformed input
            self.dropped += 1

    def settle(self) -> None:
        """All is read: tasks that were submitted again are there twice."""
        for batches in self.batches.values():
            batches.sort(key=lambda batch: batch[:2])

    def batch_of(self, client: bytes, number: int) -> Any:
        """Return the batch that a task is in, or None."""
        batches = self.batches.get(client, [])
        at = bisect_right(batches, number, key=lambda batch: batch[0])
        if not at:
            return None
        first, count, _task_class, _refs = batch = batches[at - 1]
        return batch if number < first + count else None


class Lineage:
    """The steps behind one object.

    Args:
        root: its id.
    """

    def __init__(self, root: bytes) -> None:
        self.root = task_of(root)
        self.steps: dict[bytes, Step] = {}
        self.left_out = 0
        self.missing: dict[str, str] = {}
        """Who has said nothing, and why."""
        self.homes: dict[bytes, Notes] = {}
        self._lived: dict[tuple[str, str], set[bytes]] = {}
        """Actors by their worker and class."""
        self._ahead: deque[Step] = deque()
        self._asked: set[bytes] = set()
        self._add(self.root)

    @property
    def dropped(self) -> int:
        """How many notes are missing at the homes that were read."""
        return sum(notes.dropped for notes in self.homes.values())

    # -- what the shell does -----------------------------------------------------------------------

    def home_wanted(self) -> bytes | None:
        """Go on; return a home whose ledgers have to be read first, None: all is explained."""
        while self._ahead:
            home = node_of(self._ahead[0].identity)
            if home not in self.homes:
                return home
            self._explain(self._ahead.popleft(), self.homes[home])
        return None

    def runs_wanted(self) -> list[bytes]:
        """Return tasks and calls of which it is not known yet where they ran."""
        wanted = [each for each in self.steps if each not in self._asked]
        self._asked.update(wanted)
        return wanted

    def lived(self, rows: Iterable[dict[str, Any]]) -> None:
        """Take in where actors live, or have lived last: rows of the state API."""
        for row in rows:
            place = row["worker_id"], row["class_name"]
            self._lived.setdefault(place, set()).add(bytes.fromhex(row["actor_id"]))

    def ran(self, rows: Iterable[dict[str, Any]]) -> None:
        """Take in what the nodes say of runs."""
        for row in rows:
            step = self.steps.get(row["id"])
            if step is None:
                continue
            step.run = row
            if step.kind == "actor":
                continue  # Its __init__ ran: a call that has none before it.
            step.kind, step.name = row["kind"], row["name"]
            if row["kind"] == "call" and not any(label == AFTER for label, _to in step.links):
                self._add_calls_before(step, row)

    # -- what was made of what ---------------------------------------------------------------------

    def _add(self, identity: bytes) -> Step | None:
        """Return the step of an id, None where there are too many."""
        step = self.steps.get(identity)
        if step is None:
            if len(self.steps) >= STEPS_MAX:
                self.left_out += 1
                return None
            step = self.steps[identity] = Step(identity, links=[])
            self._ahead.append(step)
        return step

    def _link(self, step: Step, label: str, identity: bytes) -> None:
        other = self._add(task_of(identity))
        if other is not None and other is not step and (label, other.identity) not in step.links:
            step.links.append((label, other.identity))

    def _explain(self, step: Step, notes: Notes) -> None:
        client, number = owner_of(step.identity), number_of(step.identity)
        batch = notes.batch_of(client, number)
        refs: list[bytes] = []
        if (client, number) in notes.called:
            what, keys = notes.called[client, number]
            step.kind, step.name = _kind_of(what, notes, client)
            refs = list(_ids(client, keys))
        elif batch is not None:
            first, _count, task_class, taken = batch
            step.kind, step.name = "task", notes.names.get((client, task_class), "")
            refs = [*taken.get(number - first, ()), *taken.get(UNKNOWN_ITEM, ())]
        step.takes_more = max(0, len(refs) - TAKES_MAX)
        for each in refs[:TAKES_MAX]:
            self._link(step, TAKES, each)
        parent = notes.parents.get((client, number))
        if parent is None and batch is not None:
            parent = notes.parents.get((client, -batch[0]))
        if parent is not None:
            self._link(step, BY, parent)

    def _add_calls_before(self, step: Step, row: dict[str, Any]) -> None:
        """Show a few of the calls that have made the state which a call found, and its actor."""
        actors = self._lived.get((row["worker"], row["name"].partition(".")[0]), set())
        if len(actors) != 1:
            return  # Of several in one process nobody knows whose call it was.
        for identity, name in row["before"]:
            self._link(step, AFTER, identity)
            before = self.steps.get(task_of(identity))
            if before is None:
                break
            before.kind, before.name = "call", name
            step = before
            if any(label == AFTER for label, _to in step.links):
                return  # The way from there on is shown.
        step.earlier = row["earlier"]
        self._link(step, AFTER, *actors)


def _kind_of(what: Any, notes: Notes, client: bytes) -> tuple[str, str]:
    if isinstance(what, int):
        return "task", notes.names.get((client, what), "")
    if isinstance(what, str):
        return "actor", what
    _actor, method = what
    return "call", name_of(method)


def _ids(client: bytes, refs: Any) -> Iterator[bytes]:
    """Yield the ids of refs: keys of a client's own and of others, or the arguments themselves."""
    if isinstance(refs, bytes):
        try:
            for _item, ids in references_in_batch(refs, is_map=False):
                yield from ids
        except RemoteProtocolError:
            return  # What it took can't be read: the task has failed on it as well.
    else:
        for key in refs:
            yield object_id(client, key) if isinstance(key, int) else key
