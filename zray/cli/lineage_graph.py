"""Builds the graph of the tasks, calls and actors that produced an object.

This is a pure state machine. LineageGraph walks backwards from the object, and says which owner
nodes' logs and which runs it needs; lineage.py queries the nodes. The graph has at most STEPS_MAX
steps, and counts those that it leaves out.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

from msgspec import Struct

from zray.errors import RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.arguments import UNKNOWN_ITEM, references_in_batch
from zray.protocol.ids import node_of, number_of, object_id, owner_of, task_of
from zray.protocol.method_names import name_of
from zray.protocol.packing import unpackb
from zray.protocol.sizes import first_items

STEPS_MAX = knobs.counts(200)
"""The number of steps in a graph. Further ones are counted."""
REFS_MAX = knobs.counts(20)
"""The number of argument refs that are followed for each step."""

TAKES, AFTER, BY = "takes", "after", "submitted by"
"""The kinds of link: an argument, the actor's previous call, and the submitting task."""


class Step(Struct):
    """A vertex of the graph: a task, a call, an actor, or an object from put()."""

    id: bytes
    links: list[tuple[str, bytes]]
    kind: str = ""
    """"task", "call", "actor" or "put"; empty if unknown."""
    name: str = ""
    omitted_refs: int = 0
    """The number of argument refs that were not followed."""
    earlier_calls: int = 0
    """The number of the actor's earlier calls that are not shown."""
    run: dict[str, Any] | None = None
    """The worker and the times of its run."""


class LineageRecords:
    """The submissions of one owner node's clients, as recorded in its lineage logs."""

    def __init__(self) -> None:
        self.names: dict[tuple[bytes, int], str] = {}
        self.batches: dict[bytes, list[tuple[int, int, int, dict[int, list[bytes]]]]] = {}
        """(first task number, count, task class, refs by item) of each batch, by client."""
        self.called: dict[tuple[bytes, int], tuple[Any, Any]] = {}
        """The callee and the argument refs, by client and task number."""
        self.parents: dict[tuple[bytes, int], bytes] = {}
        """The parent task, by client and task number. A map uses its negated first number."""
        self.dropped = 0
        """The number of records that were dropped or are unreadable."""

    def read(self, rows: Iterable[Any]) -> None:
        """Add rows in the format of brokers/state_api/lineage_rows.py."""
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
                self._read_client_records(client, packed)

    def _read_client_records(self, client: bytes, packed: bytes) -> None:
        """Add the records that a client has packed (zray/client/lineage_reporter.py)."""
        try:
            for first, *rest in unpackb(packed, strict_map_key=False):
                if isinstance(first, bytes):
                    self.parents.update(((client, number), first) for number in rest[0])
                else:
                    callee, refs = rest
                    self.called[client, first] = callee, refs
        except Exception:  # msgpack raises many types for malformed input.
            self.dropped += 1

    def sort(self) -> None:
        """Sort the batches after the last read. Resubmitted tasks appear twice and out of order."""
        for batches in self.batches.values():
            batches.sort(key=lambda batch: batch[:2])

    def batch_of(self, client: bytes, number: int) -> Any:
        batches = self.batches.get(client, [])
        at = bisect_right(batches, number, key=lambda batch: batch[0])
        if not at:
            return None
        first, count, _task_class, _refs = batch = batches[at - 1]
        return batch if number < first + count else None


class LineageGraph:
    """The lineage graph of the object ``root``."""

    def __init__(self, root: bytes) -> None:
        self.root = task_of(root)
        self.steps: dict[bytes, Step] = {}
        self.notes: list[str] = []
        """A line for each limit that the queries have reached."""
        self.left_out = 0
        self.missing: dict[str, str] = {}
        """The nodes that did not reply, with the reasons."""
        self.records_by_node: dict[bytes, LineageRecords] = {}
        self._actors_by_worker: dict[tuple[str, str], set[bytes]] = {}
        """The actors' ids, by worker and class name."""
        self._frontier: deque[Step] = deque()
        self._queried: set[bytes] = set()
        self._add(self.root)

    @property
    def dropped(self) -> int:
        """The number of records that are missing from the logs that were read."""
        return sum(records.dropped for records in self.records_by_node.values())

    # -- the interface for lineage.py ------------------------------------------------------------

    def next_owner_node(self) -> bytes | None:
        """Expand the graph. Return the owner node whose logs are needed next, or None if done."""
        while self._frontier:
            owner_node = node_of(self._frontier[0].id)
            if owner_node not in self.records_by_node:
                return owner_node
            self._expand(self._frontier.popleft(), self.records_by_node[owner_node])
        return None

    def unqueried_runs(self) -> list[bytes]:
        """Return the tasks and calls whose runs have not been queried yet."""
        pending = [each for each in self.steps if each not in self._queried]
        self._queried.update(pending)
        return pending

    def add_actors(self, rows: Iterable[dict[str, Any]]) -> None:
        """Record the current or last worker of each actor, from rows of the state API."""
        for row in rows:
            key = row["worker_id"], row["class_name"]
            self._actors_by_worker.setdefault(key, set()).add(bytes.fromhex(row["actor_id"]))

    def add_runs(self, rows: Iterable[dict[str, Any]]) -> None:
        for row in rows:
            step = self.steps.get(row["id"])
            if step is None:
                continue
            step.run = row
            if step.kind == "actor":
                continue  # This run is __init__, which has no earlier call.
            step.kind, step.name = row["kind"], row["name"]
            if row["kind"] == "call" and not any(label == AFTER for label, _to in step.links):
                self._add_calls_before(step, row)

    # -- expanding the graph ---------------------------------------------------------------------

    def _add(self, step_id: bytes) -> Step | None:
        """Return the step for an id, adding it if needed, or None if the graph is full."""
        step = self.steps.get(step_id)
        if step is None:
            if len(self.steps) >= STEPS_MAX:
                knobs.reached("STEPS_MAX")
                self.left_out += 1
                return None
            step = self.steps[step_id] = Step(step_id, links=[])
            self._frontier.append(step)
        return step

    def _link(self, step: Step, label: str, step_id: bytes) -> None:
        other = self._add(task_of(step_id))
        if other is not None and other is not step and (label, other.id) not in step.links:
            step.links.append((label, other.id))

    def _expand(self, step: Step, records: LineageRecords) -> None:
        client, number = owner_of(step.id), number_of(step.id)
        batch = records.batch_of(client, number)
        refs: list[bytes] = []
        if (client, number) in records.called:
            callee, keys = records.called[client, number]
            step.kind, step.name = _kind_of(callee, records, client)
            refs = list(_ids(client, keys))
        elif batch is not None:
            first, _count, task_class, refs_by_item = batch
            step.kind, step.name = "task", records.names.get((client, task_class), "")
            refs = [*refs_by_item.get(number - first, ()), *refs_by_item.get(UNKNOWN_ITEM, ())]
        step.omitted_refs = max(0, len(refs) - REFS_MAX)
        for each in first_items(refs, REFS_MAX, lambda: knobs.reached("REFS_MAX")):
            self._link(step, TAKES, each)
        parent = records.parents.get((client, number))
        if parent is None and batch is not None:
            parent = records.parents.get((client, -batch[0]))
        if parent is not None:
            self._link(step, BY, parent)

    def _add_calls_before(self, step: Step, row: dict[str, Any]) -> None:
        """Link a call to a few of the calls that preceded it, and to its actor."""
        actors = self._actors_by_worker.get((row["worker"], row["name"].partition(".")[0]), set())
        if len(actors) != 1:
            return  # If several actors share the worker, the call's actor is unknown.
        for step_id, name in row["before"]:
            self._link(step, AFTER, step_id)
            before = self.steps.get(task_of(step_id))
            if before is None:
                break
            before.kind, before.name = "call", name
            step = before
            if any(label == AFTER for label, _to in step.links):
                return  # The rest of the chain is already in the graph.
        step.earlier_calls = row["earlier"]
        self._link(step, AFTER, *actors)


def _kind_of(callee: Any, records: LineageRecords, client: bytes) -> tuple[str, str]:
    if isinstance(callee, int):
        return "task", records.names.get((client, callee), "")
    if isinstance(callee, str):
        return "actor", callee
    _actor, method = callee
    return "call", name_of(method)


def _ids(client: bytes, refs: Any) -> Iterator[bytes]:
    """Yield the object ids in a list of ref keys, or in packed arguments."""
    if isinstance(refs, bytes):
        try:
            for _item, ids in references_in_batch(refs, is_map=False):
                yield from ids
        except RemoteProtocolError:
            return  # The arguments are unreadable, so the task has failed too.
    else:
        for key in refs:
            yield object_id(client, key) if isinstance(key, int) else key
