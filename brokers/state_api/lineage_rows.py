"""What a node answers about lineage: its ledgers and the copies it keeps, and what ran here.

What    "ledgers" names those of one home, "ledger" gives a part of one, without the arguments of
        its tasks: who asks puts the parts together (zray/cli/lineage_graph.py). "runs" says where
        and when some tasks and calls ran, and which calls their actors had run before.
Never   reads more of a ledger at once than a wake has time for.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import chain
from typing import Any

from zray.errors import RemoteProtocolError
from zray.protocol.arguments import references_in_row
from zray.protocol.ids import OBJECT_ID_BYTES, PROCESS_ID_BYTES, number_of, object_id, owner_of
from zray.protocol.packing import unpackb
from zray.protocol.specs import TaskSpec

from ..storage.lineage_log import Ledger, unpack_blob
from .incremental import Steps
from .interfaces import Parts
from .peer_queries import Done
from .task_rows import EVENTS_SCANNED_MAX, is_span, newest_events

_PART_BYTES = 1 << 20
_RUNS_ASKED_MAX = 1000
_BEFORE_MAX = 3
"""Calls before one that are named; the others are counted."""
_TOGETHER = 500


def _ledgers_of(node: Parts, home: bytes) -> Iterator[tuple[int, str, Ledger]]:
    """Yield (incarnation, job, ledger) of a home's lineage, as far as it is kept here."""
    if home == node.process:
        for job, ledger in node.catalog.lineage.ledgers():
            yield 0, job, ledger
    elif node.others is not None:
        for (of, incarnation), copies in node.others.lineage.kept.items():
            if of == home:
                for job, copy in copies.items():
                    yield incarnation, job, copy.ledger


def ledgers(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    """Answer "ledgers" {"home"}: [incarnation, job, where it begins, where it ends] of each."""
    home = _bytes_in(arguments, "home", PROCESS_ID_BYTES)

    def told(*_answers: Any) -> None:
        node.queries.work_out(_ledger_rows(node, home), done)

    # What processes have to say of it comes before their answers.
    node.process_questions.ask_events(lambda: node.process_questions.ask_all(told))


def _ledger_rows(node: Parts, home: bytes) -> Steps[list[list[Any]]]:
    rows: list[list[Any]] = []
    for each in list(_ledgers_of(node, home)):
        rows.append(_row(*each))
        yield
    return rows


def _row(incarnation: int, job: str, found: Ledger) -> list[Any]:
    return [incarnation, job, found.first_position, found.flush()]


def ledger(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    """Answer "ledger" {"home", "incarnation", "job", "position"}: a part from a position on.

    The first row is where the next part begins, or -1 where there is no more. The others are
    ["class", client, number, name], ["tasks", client, class, first, count, refs by item or null]
    and ["origins", client, notes, dropped].
    """
    home = _bytes_in(arguments, "home", PROCESS_ID_BYTES)
    life, position = arguments.get("incarnation"), arguments.get("position")
    if type(life) is not int or type(position) is not int or position < 0:
        raise RemoteProtocolError("a part of a ledger is named by life and position")
    for incarnation, job, found in _ledgers_of(node, home):
        if (incarnation, job) == (life, arguments.get("job")):
            done(_part(found, position), None)
            return
    done([-1], None)  # Its job has ended meanwhile.


def _part(found: Ledger, position: int) -> list[Any]:
    rows: list[Any] = []
    nbytes = 0
    for first, blob in found.blobs_behind(position):
        position = first + 1
        rows += filter(None, map(_without_arguments, unpack_blob(blob) or ()))
        nbytes += len(blob)
        if nbytes > _PART_BYTES:
            break
    return [position if nbytes else -1, *rows]


def _without_arguments(record: bytes) -> list[Any] | None:
    kind, client, *rest = unpackb(record, strict_map_key=False)
    if kind == "value":
        return None
    if kind == "class":
        number, spec = rest
        return [kind, client, number, TaskSpec(*spec).name]
    if kind in ("tasks", "took"):
        row, kept = rest
        refs = kept if kind == "took" else references_in_row(row, kept)
        class_number, first, count, *_ = row
        return ["tasks", client, class_number, first, count, refs]
    return [kind, client, *rest]


# -- what ran --------------------------------------------------------------------------------------


def runs(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    """Answer "runs" {"ids"}: a row for each task or call among them that is in the events here."""
    wanted = arguments.get("ids")
    if type(wanted) is not list or len(wanted) > _RUNS_ASKED_MAX:
        raise RemoteProtocolError(f"runs are asked for by a list of {_RUNS_ASKED_MAX} ids at most")
    if not all(type(each) is bytes and len(each) == OBJECT_ID_BYTES for each in wanted):
        raise RemoteProtocolError("a task is named by an id of 16 bytes")
    node.process_questions.ask_events(lambda: node.queries.work_out(_runs(node, wanted), done))


def _runs(node: Parts, wanted: list[bytes]) -> Steps[list[dict[str, Any]]]:
    found: list[dict[str, Any]] = []
    numbers: dict[bytes, list[int]] = {}
    for identity in sorted(wanted):
        numbers.setdefault(owner_of(identity), []).append(number_of(identity))
    calls: dict[tuple[str, str], list[dict[str, Any]]] = {}
    """By worker and class, the oldest first."""
    batches = yield from newest_events(node, EVENTS_SCANNED_MAX)
    for at, event in enumerate(chain.from_iterable(reversed(batches))):
        if at % _TOGETHER == _TOGETHER - 1:
            yield
        fields = event.fields
        if event.kind not in ("task_executed", "call_executed") or not is_span(fields):
            continue
        of_actor: list[dict[str, Any]] = []
        if event.kind == "call_executed" and not str(fields["function"]).endswith(".__init__"):
            place = str(fields["worker"]), str(fields["function"]).partition(".")[0]
            of_actor = calls.setdefault(place, [])
            of_actor.append(fields)
        client, first = owner_of(fields["task"]), number_of(fields["task"])
        own = numbers.get(client, [])
        for number in own[bisect_left(own, first) : bisect_left(own, first + fields["count"])]:
            found.append(_run(event.kind, fields, object_id(client, number), of_actor))
    return found


def _run(
    kind: str, fields: dict[str, Any], identity: bytes, of_actor: list[dict[str, Any]]
) -> dict[str, Any]:
    before: list[list[Any]] = []
    if fields["count"] == 1:
        for each in reversed(of_actor[-1 - _BEFORE_MAX : -1]):
            if each["count"] > 1:
                break  # Of quick calls that were noted together only the first has its id there.
            before.append([each["task"], each["function"]])
    return {
        "id": identity,
        "kind": "call" if kind == "call_executed" else "task",
        "name": fields["function"],
        "worker": fields["worker"],
        "started_at": fields["started_at"],
        "duration_s": fields["duration_s"],
        "failed": bool(fields["failed"]),
        "together": fields["count"],
        "before": before,
        "earlier": sum(each["count"] for each in of_actor[:-1]) - len(before),
    }


def _bytes_in(arguments: dict[str, Any], name: str, length: int) -> bytes:
    found = arguments.get(name)
    if type(found) is not bytes or len(found) != length:
        raise RemoteProtocolError(f"{name} is an id of {length} bytes")
    return found
