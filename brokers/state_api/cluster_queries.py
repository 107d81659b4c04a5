"""What processes ask about the whole cluster: its rows, its sums, its state, why something waits.

What    QUESTIONS has a rule for each question of INSPECT that needs other nodes. A rule asks the
        nodes through Queries, merges what they say, and answers with who said nothing.
Never   waits for a node beyond its time, or leaves out silently what did not come.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import Any

from msgpack import Packer

from zray import errors
from zray.protocol.ids import NodeId, node_of
from zray.protocol.limits import QUERY_ROWS_MAX, WHY_STEPS_MAX
from zray.protocol.packing import packb
from zray.protocol.roles import Role

from ..processes.registry import Process
from ..processes.sender import Packed
from . import gcs_rows, node_status, state_rows
from .filters import Wanted, read_wanted
from .incremental import Steps, in_steps
from .interfaces import Parts
from .local_handlers import FOUND_MAX
from .scatter_gather import Gathered, added_up
from .wait_graph import Place, WhyWalk

Done = Callable[[Any, Exception | None], None]
Rule = Callable[[Parts, dict[str, Any], Done], None]

_NUMBERED = re.compile(r"([0-9a-f]{1,16}):([0-9a-f]{1,16})")
_HEX = re.compile(r"[0-9a-f]+")
_ID_DIGITS, _PROCESS_DIGITS = 32, 16
_TOGETHER = 500
"""Rows that are merged in one step."""
_PACKED_TOGETHER = 100


def inspect(node: Parts, process: Process, what: str, arguments: dict[str, Any]) -> None:
    """Answer a question of INSPECT to a process, at once or when other nodes have answered.

    Raises RemoteProtocolError where the question or its arguments are unknown.
    """
    rule = QUESTIONS.get(what)
    if rule is None:
        answer = partial(node.post.answer, process)
        node.queries.slices.begin(node_status.inspect(node, what, arguments), answer)
        return

    def done(value: Any, error: Exception | None) -> None:
        if node.processes.by_id.get(process.identity) is process:
            node.post.answer(process, value, error)

    rule(node, arguments, done)


def everybody(node: Parts) -> list[NodeId]:
    """Return all nodes that are there, this one first, those without a link too."""
    others = node.others
    if others is None:
        return [node.process]
    # Drivers elsewhere know nodes only; what they have themselves they are asked by those.
    living = others.membership.living.items()
    nodes = {each for each, row in living if row.role is Role.NODE}
    return [node.process, *sorted({*others.members, *nodes} - {node.process})]


def _ask_all(
    node: Parts,
    what: str,
    arguments: dict[str, Any],
    then: Callable[[Gathered], None],
    *,
    rows_max: int = QUERY_ROWS_MAX,
    of: str = "",
    own: dict[NodeId, dict[str, Any]] | None = None,
) -> None:
    """Ask every node, and the GCS where it has rows of the class."""
    others, nodes = node.others, everybody(node)
    gcs = None if others is None or of not in gcs_rows.CLASSES else others.gcs()
    sources = nodes if gcs is None else [*nodes, gcs_rows.SOURCE]
    number = node.queries.ask(sources, what, arguments, then, rows_max=rows_max, own=own)
    if others is not None:
        for each in nodes[1:]:
            if each not in others.members:
                lost = errors.ClusterError("it is alive, and there is no link to it")
                node.queries.took(number, each, [], lost)
    if gcs is not None:
        gcs_rows.ask(gcs, of, partial(node.queries.took, number, gcs_rows.SOURCE))


def _missing(gathered: Gathered) -> dict[str, str]:
    """Return who said nothing, and why: nodes, the GCS, and processes of nodes."""
    missing = {
        "gcs" if source == gcs_rows.SOURCE else source.hex(): reason
        for source, reason in gathered.missing.items()
    }
    for source, rows in gathered.rows.items():
        if source != gcs_rows.SOURCE and rows and isinstance(rows[0], dict) and "silent" in rows[0]:
            for process, reason in rows[0]["silent"].items():
                missing[process] = f"a process of node {source.hex()}: {reason}"
    return missing


# -- rows and sums ---------------------------------------------------------------------------------


def _state(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    wanted = read_wanted(arguments)
    of = wanted.of.name
    asked = wanted
    if of == "nodes" or wanted.of.alike_by:
        # Nodes that say nothing have rows all the same, and what is summed up is so first: the
        # filters and the limit are for all of them at once.
        asked = Wanted(wanted.of, [], QUERY_ROWS_MAX, detail=True)
        asked.at_once = wanted.at_once

    def answer(found: Gathered) -> Steps[Packed]:
        rows = yield from _merged(node, wanted, found)
        about = {
            "missing": _missing(found),
            "is_truncated": found.is_truncated or len(rows) > wanted.limit,
            "clocks": {
                each.hex(): clock.ahead_s
                for each, clock in node.queries.clocks.items()
                if clock.is_off
            },
        }
        return (yield from _packed(rows[: wanted.limit], about))

    def gathered(found: Gathered) -> None:
        node.queries.slices.begin(answer(found), done)

    rows_max = min(QUERY_ROWS_MAX, asked.limit + 1) + len(everybody(node))
    if of == "events":
        rows_max = QUERY_ROWS_MAX
    elif of in gcs_rows.CLASSES:
        rows_max = QUERY_ROWS_MAX + gcs_rows.ROWS_MAX
    _ask_all(node, "rows", asked.fields(), gathered, rows_max=rows_max, of=of)


def _packed(rows: list[dict[str, Any]], about: dict[str, Any]) -> Steps[Packed]:
    """Pack {"rows": rows, **about}: all at once would hold up the node, where there are many."""
    packer = Packer()
    parts = [packer.pack_map_header(1 + len(about)), packb("rows")]
    parts.append(packer.pack_array_header(len(rows)))
    for together in in_steps(rows, _PACKED_TOGETHER):
        parts.extend(map(packb, together))
        yield
    for name, value in about.items():
        parts += (packb(name), packb(value))
    return Packed(b"".join(parts))


def _merged(node: Parts, wanted: Wanted, found: Gathered) -> Steps[list[dict[str, Any]]]:
    """Return the rows of all sources, each thing once: what a node says counts, not the GCS."""
    of, key = wanted.of.name, wanted.of.key
    parts = [rows[1:] for source, rows in found.rows.items() if source != gcs_rows.SOURCE]
    if of == "events":
        # Workers tell late of what has run, so that not even those of one node are in order.
        return sorted(chain.from_iterable(parts), key=itemgetter("time"), reverse=True)
    if wanted.of.alike_by:
        added = added_up(wanted.of, chain.from_iterable(parts))
        return [wanted.shown(row) for row in added if wanted.admits(row)]
    rows: dict[Any, dict[str, Any]] = {}
    for together in in_steps(chain.from_iterable(parts), _TOGETHER):
        for row in together:
            identity = (row[key], row.get("node_id")) if of == "objects" else row[key]
            rows.setdefault(identity, row)
        yield
    if wanted.largest:
        return sorted(rows.values(), key=lambda row: -row["size_bytes"])
    if of == "nodes":
        _complete_nodes(node, rows, found)
        return [wanted.shown(row) for row in rows.values() if wanted.admits(row)]
    for row in found.rows.get(gcs_rows.SOURCE, ()):
        if wanted.admits(row):
            rows.setdefault(row[key], wanted.shown(row))
    return list(rows.values())


def _complete_nodes(node: Parts, rows: dict[str, dict[str, Any]], found: Gathered) -> None:
    """Add to the rows of nodes how their clocks differ, those that are silent, and the dead."""
    for identity, clock in node.queries.clocks.items():
        row = rows.get(identity.hex())
        if row is not None:
            row["clock_ahead_s"] = round(clock.ahead_s, 6) if clock.is_off else 0.0
    for source, reason in found.missing.items():
        if source != gcs_rows.SOURCE:
            rows[source.hex()] = state_rows.silent_node_row(node, source, reason)
    for row in found.rows.get(gcs_rows.SOURCE, ()):
        rows.setdefault(row["node_id"], row)
    for name, row in list(rows.items()):
        role = row.pop("role", None) or _role_of(node, bytes.fromhex(name))
        if role != Role.NODE:
            del rows[name]


def _role_of(node: Parts, identity: NodeId) -> Role:
    """Return the role of a node that is there, as its link or the GCS says."""
    others = node.others
    if identity == node.process or others is None:
        return node.role
    known = others.members.get(identity) or others.membership.living.get(identity)
    return Role.NODE if known is None else known.role


def _summary(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    wanted = read_wanted({**arguments, "limit": 0})

    def gathered(found: Gathered) -> None:
        counts: Counter[tuple[str, ...]] = Counter()
        oldest: dict[tuple[str, ...], list[Any]] = {}
        for source, rows in found.rows.items():
            for group, many, since, identity in rows[1:] if source != gcs_rows.SOURCE else ():
                counts[tuple(group)] += many
                known = oldest.setdefault(tuple(group), [since, identity])
                if since is not None and (known[0] is None or since < known[0]):
                    oldest[tuple(group)] = [since, identity]
        done(
            {
                "by": list(wanted.of.counted_by),
                "counts": [[list(group), many] for group, many in sorted(counts.items())],
                "oldest": [oldest[group] for group in sorted(counts)],
                "missing": _missing(found),
            },
            None,
        )

    _ask_all(node, "counts", wanted.fields(), gathered)


def _events_since(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    """Give each node's events since its mark, as it has them: who asks takes them apart."""
    marks = arguments.get("marks")
    if type(marks) is not dict:
        raise errors.RemoteProtocolError("marks are a dict: a number for each node, by its id")

    def gathered(found: Gathered) -> None:
        nodes = {
            source.hex(): {**rows[0], "batches": rows[1:]} for source, rows in found.rows.items()
        }
        done({"nodes": nodes, "missing": _missing(found)}, None)

    own = {each: {"mark": marks.get(each.hex())} for each in everybody(node)}
    _ask_all(node, "news", {"limit": arguments.get("limit", 1000)}, gathered, own=own)


def _metrics(node: Parts, _arguments: dict[str, Any], done: Done) -> None:
    """Give users' own figures as each node has them."""

    def gathered(found: Gathered) -> None:
        done({"rows": list(found.rows.values()), "missing": _missing(found)}, None)

    _ask_all(node, "metrics", {}, gathered)


# -- the state of the cluster ----------------------------------------------------------------------


def _cluster_status(node: Parts, _arguments: dict[str, Any], done: Done) -> None:
    def gathered(found: Gathered) -> None:
        statuses = {
            source: rows[0]
            for source, rows in found.rows.items()
            if rows and source != gcs_rows.SOURCE
        }
        nodes = {source.hex(): status.pop("row") for source, status in statuses.items()}
        _complete_nodes(node, nodes, found)
        problems = [
            *(
                f"node {source.hex()}: {reason}"
                for source, reason in found.missing.items()
                if source != gcs_rows.SOURCE
            ),
            *_problems(node, statuses),
        ]
        done(
            {
                "status_of": {source.hex(): status for source, status in statuses.items()},
                "nodes": list(nodes.values()),
                "missing": _missing(found),
                "problems": problems,
            },
            None,
        )

    _ask_all(node, "status", {}, gathered, of="nodes")


def _problems(node: Parts, statuses: dict[NodeId, Any]) -> Iterable[str]:
    """Say each thing once, and of which node it is where there are several."""
    said: dict[str, list[NodeId]] = {}
    for source, status in statuses.items():
        for problem in status["problems"]:
            said.setdefault(problem, []).append(source)
    for problem, sources in said.items():
        if len(statuses) == 1 or sources == [node.process]:
            yield problem
        elif len(sources) == 1:
            yield f"node {sources[0].hex()}: {problem}"
        else:
            yield f"{len(sources)} nodes: {problem}"


# -- why -------------------------------------------------------------------------------------------


def _why(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    text = arguments.get("id")
    if type(text) is not str or not text:
        raise errors.RemoteProtocolError("what waits is named by its id, in hex")

    def found(identity: bytes | None, error: Exception | None) -> None:
        if identity is None:
            done(None, error)
        elif identity == node_of(identity):
            done(None, errors.UserError(f"{text} is a node: see `zray-node status`"))
        else:
            _Why(node, Place(node_of(identity), identity), done)

    identify(node, text.strip().lower(), text.strip(), found)


def identify(
    node: Parts, text: str, name: str, done: Callable[[bytes | None, Exception | None], None]
) -> None:
    """Find the one id that a text means: whole, its beginning, PROCESS:NUMBER, or an actor's name.

    `done` gets the id, or UserError where there is none or more than one.
    """
    numbered = _NUMBERED.fullmatch(text)
    if numbered is not None:
        process, number = numbered.groups()

        def took(owner: bytes | None, error: Exception | None) -> None:
            done(None if owner is None else owner[:8] + int(number, 16).to_bytes(8, "big"), error)

        identify(node, process, process, took)
        return
    if _HEX.fullmatch(text) and len(text) in (_ID_DIGITS, _PROCESS_DIGITS):
        done(bytes.fromhex(text), None)
        return
    wanted = text if _HEX.fullmatch(text) else name

    def gathered(found: Gathered) -> None:
        rows = {row[0]: row for part in found.rows.values() for row in part}
        # A process is the owner of all that begins with its id: then it is what was meant.
        owners = [each for each in rows if len(each) == _PROCESS_DIGITS]
        chosen = owners if len(owners) == 1 else list(rows)
        if len(chosen) == 1:
            done(bytes.fromhex(chosen[0]), None)
            return
        done(None, _not_one(name, list(rows.values())))

    _ask_all(node, "find", {"text": wanted}, gathered, rows_max=4 * FOUND_MAX)


def _not_one(text: str, rows: list[list[str]]) -> errors.UserError:
    if not rows:
        return errors.UserError(
            f"nothing that is there begins with {text!r}, and no living actor has that name: give"
            " the whole id (ref.hex()), or PROCESS:NUMBER"
        )
    shown = "\n".join(f"  {hex_id}  {kind} {name}" for hex_id, kind, name in rows[:FOUND_MAX])
    more = "\n  …" if len(rows) > FOUND_MAX else ""
    return errors.UserError(f"{text!r} may be any of these: give more of it\n{shown}{more}")


class _Why:
    """One walk from what waits to what it waits for."""

    def __init__(self, node: Parts, place: Place, done: Done) -> None:
        self._node = node
        self._done = done
        self._walk = WhyWalk(place, steps_max=WHY_STEPS_MAX)
        self._go_on()

    def _go_on(self) -> None:
        looks, self._walk.commands = self._walk.commands, []
        for look in looks:
            self._look(look.step, look.place)
        if self._walk.is_over and not self._walk.commands:
            done, self._done = self._done, _nothing
            done({"steps": self._walk.result()}, None)

    def _look(self, step: int, place: Place) -> None:
        node = self._node
        arguments = {"id": place.identity, "about": place.about}
        others = node.others
        home = place.node if others is None else others.membership.home_of(place.node)
        if home not in everybody(node):
            self._walk.failed(step, f"node {home.hex()}, which would know, is not there")
            return

        def gathered(found: Gathered) -> None:
            rows = found.rows.get(home)
            if not rows:
                reason = found.missing.get(home, "it has nothing to say")
                self._walk.failed(step, f"node {home.hex()}: {reason}")
            else:
                self._walk.took(step, *_explained(rows[0]))
            self._go_on()

        try:
            node.queries.ask([home], "explain", arguments, gathered, rows_max=1)
        except errors.ClusterError as error:
            self._walk.failed(step, str(error))


def _explained(row: Any) -> tuple[dict[str, Any], list[Place]]:
    """Return what a step says and where to look next; another node may have made it up."""
    if not isinstance(row, dict) or type(row.get("text")) is not str:
        return {"state": "UNEXPLAINED", "text": "its node gave no explanation"}, []
    following = row.pop("next", [])
    if not isinstance(following, list):
        following = []
    places = [
        Place(*each)
        for each in following
        if isinstance(each, list) and len(each) == 3 and all(type(one) is bytes for one in each)
    ]
    return {"state": "", **row}, places


def _nothing(_value: Any, _error: Exception | None) -> None:
    """The answer was given."""


# -- logs ------------------------------------------------------------------------------------------


def _log(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    text = arguments.get("node", "")
    if type(text) is not str:
        raise errors.RemoteProtocolError("whose log it is is said by the beginning of a node's id")
    matching = [each for each in everybody(node) if each.hex().startswith(text.lower())]
    if len(matching) != 1:
        known = ", ".join(each.hex() for each in everybody(node))
        done(None, errors.UserError(f"no one node's id begins with {text!r}; there are {known}"))
        return

    def gathered(found: Gathered) -> None:
        rows = found.rows.get(matching[0])
        if rows:
            done([matching[0].hex(), *rows[0]], None)
        else:
            why = found.missing.get(matching[0], "it has no log")
            done(None, errors.ClusterError(f"node {matching[0].hex()}: {why}"))

    node.queries.ask(matching, "log", arguments, gathered, rows_max=1)


# -- lineage ---------------------------------------------------------------------------------------

_ABOUT_LINEAGE = ("ledgers", "ledger", "runs")


def _lineage(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    """Put a question about lineage to some nodes, or to all: what each answers, by node."""
    part, asked, about = (arguments.get(name) for name in ("part", "nodes", "about"))
    if part not in _ABOUT_LINEAGE or type(asked) is not list or type(about) is not dict:
        raise errors.RemoteProtocolError(f"of lineage there are {', '.join(_ABOUT_LINEAGE)}")
    living = everybody(node)
    wanted = [each for each in living if each in asked] if asked else living

    def gathered(found: Gathered) -> None:
        rows = {source.hex(): each for source, each in found.rows.items()}
        missing = {source.hex(): reason for source, reason in found.missing.items()}
        done({"rows": rows, "missing": missing}, None)

    number = node.queries.ask(wanted, part, about, gathered, rows_max=QUERY_ROWS_MAX)
    for each in wanted:
        if each != node.process and (node.others is None or each not in node.others.members):
            lost = errors.ClusterError("it is alive, and there is no link to it")
            node.queries.took(number, each, [], lost)


def _identify(node: Parts, arguments: dict[str, Any], done: Done) -> None:
    text = arguments.get("id")
    if type(text) is not str or not text.strip():
        raise errors.RemoteProtocolError("a thing is named by its id, in hex")
    identify(node, text.strip().lower(), text.strip(), done)


QUESTIONS: dict[str, Rule] = {
    "state": _state,
    "summary": _summary,
    "events_since": _events_since,
    "metrics": _metrics,
    "cluster_status": _cluster_status,
    "why": _why,
    "log": _log,
    "lineage": _lineage,
    "identify": _identify,
}
