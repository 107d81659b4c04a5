"""What a node answers of itself, whoever asks: a process of it, or another node.

What    ANSWERS has a rule for each question: rows, counts, status, explain, find, log, those about
        lineage. Each gives a list of plain rows, at once or when the node's processes have said
        what they know.
Never   changes anything, or answers with more than was asked for.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from itertools import islice
from string import hexdigits
from typing import Any

from zray import errors
from zray.protocol.ids import object_id
from zray.protocol.limits import QUERY_ROWS_MAX

from ..scheduling.types import Range
from . import explain, lineage_rows, node_status, state_rows
from .filters import Wanted, read_wanted
from .incremental import Steps
from .interfaces import Parts
from .peer_queries import Done

FOUND_MAX = 20
_LOG_BYTES_MAX = 256 * 1024
_LOG_LINES_MAX = 10_000
_DIGITS = 16
"""Of a number in an id, in hex."""
_LOGS = ("node.log", "workers.log")


def _silent(silent: Mapping[bytes, str]) -> dict[str, Any]:
    """Return what an answer begins with: processes that said nothing, so that rows may lack."""
    return {"silent": {identity.hex(): reason for identity, reason in silent.items()}}


def _with_news(node: Parts, wanted: Wanted, then: Callable[..., None]) -> None:
    """Call when the node's processes have told what the rows of a class are made of."""
    if wanted.of.name == "tasks":
        ended = wanted.asks_for("state", "FINISHED") or wanted.asks_for("state", "FAILED")

        def asked() -> None:
            node.process_questions.ask_all(then)

        if ended:
            node.process_questions.ask_events(asked)
        else:
            asked()
    elif wanted.of.name in ("events", "functions", "errors") and not wanted.at_once:
        node.process_questions.ask_events(lambda: then({}, {}))
    else:
        then({}, {})


def _rows(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    wanted = read_wanted(arguments)

    def news(said: Any, silent: Mapping[bytes, str]) -> None:
        def rows() -> Steps[list[Any]]:
            return [_silent(silent), *(yield from state_rows.select(node, wanted, said))]

        node.queries.work_out(rows(), done)

    _with_news(node, wanted, news)


def _counts(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    wanted = read_wanted(arguments)

    def news(said: Any, silent: Mapping[bytes, str]) -> None:
        def counted() -> Steps[list[Any]]:
            counts = yield from state_rows.count(node, wanted, said)
            return [_silent(silent), *counts]

        node.queries.work_out(counted(), done)

    _with_news(node, wanted, news)


def _news(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    """Give events since a mark: {"next", "left_out"}, then [number, packed events] of each batch.

    Workers are not asked for their newest: these come half a second later, and are new then.
    """
    mark, limit = arguments.get("mark"), arguments.get("limit")
    if type(limit) is not int or not 0 <= limit <= QUERY_ROWS_MAX:
        raise errors.RemoteProtocolError(f"limit {limit!r}: it is from 0 to {QUERY_ROWS_MAX}")
    if mark is not None and type(mark) is not int:
        raise errors.RemoteProtocolError("a mark is a number that an answer has named")

    def news() -> Steps[list[Any]]:
        following, left_out, batches = node.catalog.events.news(mark, limit)
        yield
        return [{"next": following, "left_out": left_out}, *map(list, batches)]

    node.queries.work_out(news(), done)


def _status(node: Parts, _arguments: dict[str, Any], done: Done) -> None:
    def status() -> Steps[list[Any]]:
        found = yield from node_status.inspect(node, "status", {})
        return [{**found, "row": state_rows.own_node_row(node)}]

    node.queries.work_out(status(), done)


# -- finding by the beginning of an id -------------------------------------------------------------


def _find(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    """Find what an id begins with, or an actor's name is: rows [id, kind, name]."""
    text = arguments.get("text")
    if type(text) is not str or not text:
        raise errors.RemoteProtocolError("what is to be found is named by some text")
    done(list(islice(_matches(node, text), FOUND_MAX + 1)), None)


def _matches(node: Parts, text: str) -> Any:
    if node.process.hex().startswith(text):
        yield [node.process.hex(), "node", ""]
    for identity, process in node.processes.by_id.items():
        if process.role != "observer" and identity.hex().startswith(text):
            yield [identity.hex(), process.role, ""]
    for identity, actor in node.dispatcher.actors.items():
        if identity.hex().startswith(text) or actor.details["name"] == text:
            yield [identity.hex(), "actor", actor.details["name"] or actor.details["class"]]
    scheduler = node.scheduler
    for work in scheduler.queues.all_ranges():
        for number in _numbers_in(work, text)[: FOUND_MAX + 1]:
            task = object_id(work.task_class.client, number).hex()
            yield [task, "task", work.name_of(number - work.first)]
    for identity, entry in node.objects.entries.items():
        if not entry.is_actor and identity.hex().startswith(text):
            yield [identity.hex(), "object", ""]


def _numbers_in(work: Range, text: str) -> range:
    """Return the tasks of a range whose ids begin with a text."""
    own = range(work.first + work.low, work.first + work.high)
    client = work.task_class.client.hex()
    if len(text) <= len(client):
        return own if client.startswith(text) else range(0)
    rest = text[len(client) :]
    if not text.startswith(client) or not set(rest) <= set(hexdigits) or len(rest) > _DIGITS:
        return range(0)
    low, high = int(rest.ljust(_DIGITS, "0"), 16), int(rest.ljust(_DIGITS, "f"), 16)
    return range(max(low, own.start), min(high + 1, own.stop))


# -- logs ------------------------------------------------------------------------------------------


def _log(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    """Give the end of a log file: [its inode, where it ends, the text].

    ``after``: [inode, offset] of the last answer: what was added since.
    """
    name, lines = arguments.get("name"), arguments.get("lines", 50)
    after = arguments.get("after")
    if name not in _LOGS or type(lines) is not int or not 0 <= lines <= _LOG_LINES_MAX:
        raise errors.RemoteProtocolError(f"a log is one of {_LOGS}, and lines at most 10 000")
    path = os.path.join(node.directory, name)
    try:
        with open(path, "rb") as file:
            inode = os.fstat(file.fileno()).st_ino
            size = file.seek(0, os.SEEK_END)
            text, end = _part(file, inode, size, lines, after)
    except OSError as error:
        why = error.strerror or str(error)
        done([], errors.ClusterError(f"its {name} can't be read: {why}"))
        return
    done([[inode, end, text]], None)


def _part(file: Any, inode: int, size: int, lines: int, after: Any) -> tuple[bytes, int]:
    last_inode, offset = after if _is_place(after) else (None, 0)
    if last_inode == inode and offset <= size:
        file.seek(offset)
        text: bytes = file.read(_LOG_BYTES_MAX)
        return text, offset + len(text)
    begin = max(0, size - _LOG_BYTES_MAX)
    file.seek(begin)
    kept = file.read(size - begin).splitlines(keepends=True)
    if begin:
        kept = kept[1:]  # Its beginning is cut off.
    return b"".join(kept[len(kept) - min(lines, len(kept)) :]), size


def _is_place(after: Any) -> bool:
    return type(after) is list and len(after) == 2 and all(type(each) is int for each in after)


ANSWERS: dict[str, Callable[[Parts, dict[str, Any], Done], None]] = {
    "rows": _rows,
    "counts": _counts,
    "status": _status,
    "news": _news,
    "metrics": lambda node, _arguments, done: done(node.catalog.metrics.rows(), None),
    "explain": explain.explain,
    "find": _find,
    "log": _log,
    "ledgers": lineage_rows.ledgers,
    "ledger": lineage_rows.ledger,
    "runs": lineage_rows.runs,
}
