"""Hands the unanswered actor calls of an exiting process over to a node.

The node then holds their arguments, delivers them, and resends them after a restart of the actor
(brokers/actor_manager/kept_calls.py). The process therefore never waits for a busy actor. It waits
only for what it alone can supply: an argument that is still being computed, or a name lookup.

The handover is a copy. The process keeps its calls, and the actor drops what it gets twice, so a
program may go on after it, as one does in a later atexit function.
"""

import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from zray import errors
from zray.protocol import knobs, messages
from zray.protocol.ids import NodeId, node_of
from zray.protocol.limits import CALLS_BYTES_MAX, CALLS_MAX, HANDOVER_WAIT_S
from zray.protocol.method_names import STORE_SUBSCRIPTIONS, idempotency_bytes_of, name_of
from zray.protocol.rows import UNSENT, CallsToKeep, KeptCall
from zray.refs import ObjectRef
from zray.session.actor_submitter import row_of
from zray.session.routes import DEAD, UNBOUND, ActorCall, ActorRoute, retries_of

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_log = logging.getLogger("zray")
BRIEF_S = 0.5
"""The wait of a worker that must not linger. It suffices for a name lookup."""
_STEP_S = 0.01
_EXPLAIN_AFTER_S = 1.0
_REFS_MAX = knobs.waits(16, tiny=1)
"""A request ends after this many objects, which another node may have to copy before it replies."""
_REPLY_MARGIN_S = 5.0
"""The node's own timeout comes first, so that its error can name the cause."""


class Ending(NamedTuple):
    """The circumstances of a process's exit."""

    owners: Collection[str] = ()
    """The owners whose actors end with the process, in hex. Their calls are not handed over."""
    wait_s: float = HANDOVER_WAIT_S
    will_repeat: bool = False
    """A later incarnation or attempt sends the calls with idempotency keys again. The actor may
    have forgotten those keys before a kept copy arrives, so none is made."""
    keeps_timers: bool = False
    """The next incarnation takes the timers over, as after an upgrade."""


class _Backlog(NamedTuple):
    """The calls to one actor that have yet to be handed over."""

    route: ActorRoute
    ready: list[ActorCall]
    stuck: list[ActorCall]
    reason: str
    """Why the stuck calls cannot be handed over."""


class Handover:
    """The handover of one process."""

    def __init__(self, client: CoreWorker) -> None:
        self._client = client
        self._session = client.session
        self._done: set[int] = set()
        """The calls and timers that were handed over or reported."""
        self._keepers: dict[bytes, NodeId] = {}
        """By actor. With two keepers, later calls could overtake earlier ones."""
        self._is_remote: bool = client.connection.welcome["role"] != "node"
        self._explain_at = 0.0

    def run(self, ending: Ending) -> None:
        """Hand over every call that can be, and warn about the others. Ctrl-C ends each wait."""
        if not (self._session.actors.by_number or self._session.timers):
            return
        self._explain_at = time.monotonic() + _EXPLAIN_AFTER_S
        failure = "the wait was interrupted"
        try:
            try:
                self._await_ready(ending)
            finally:
                for backlog in self._backlogs(ending):
                    self._send(backlog, ending)
            failure = ""
        except (errors.NodeDiedError, OSError) as error:
            failure = str(error)
        finally:
            for backlog in self._backlogs(ending):
                self._warn(backlog.route, backlog.stuck, backlog.reason)
                if failure:
                    self._warn(backlog.route, backlog.ready, failure)
            if not ending.keeps_timers:
                self._warn_of_timers(ending)

    def warn_of_lost_node(self) -> None:
        """Count the unanswered one-way calls. The references of the others fail."""
        references = self._session.references
        with self._client.lock:
            references.collect()
            by_number = self._session.actors.by_number
            lost = {each for each in by_number if each in references.dropped_pending} - self._done
            counts = Counter(
                route
                for number in lost
                if self._is_wanted(route := by_number[number], route.pending[number], Ending())
            )
        self._done |= lost
        for route, count in counts.items():
            text = "zray: %d one-way calls to %s may be lost, because the node is gone"
            _log.warning(text, count, _describe(route))

    # -- Selecting the calls ---------------------------------------------------------------------

    def _outlives(self, route: ActorRoute, ending: Ending) -> bool:
        return route.owner not in ending.owners and route.process != self._session.process

    def _backlogs(self, ending: Ending) -> list[_Backlog]:
        with self._client.lock:
            routes = dict.fromkeys(self._session.actors.by_number.values())
            found = [self._backlog(each, ending) for each in routes if self._outlives(each, ending)]
        return [each for each in found if each.ready or each.stuck]

    def _backlog(self, route: ActorRoute, ending: Ending) -> _Backlog:
        calls = [each for each in route.pending.values() if self._is_wanted(route, each, ending)]
        if route.state in (UNBOUND, DEAD):
            return _Backlog(route, [], calls, "no running actor has its name")
        if self._is_remote and route.process is None and route.actor not in self._keepers:
            return _Backlog(route, [], calls, "the actor has no worker yet")
        waiting = {call.number for queue in route.wait_queues.values() for call in queue}
        ready = [each for each in calls if each.number not in waiting]
        stuck = [each for each in calls if each.number in waiting]
        return _Backlog(route, ready, stuck, "an argument is still being computed")

    def _is_wanted(self, route: ActorRoute, call: ActorCall, ending: Ending) -> bool:
        """Return False for a call whose only purpose is a result, and for one that must not run."""
        number = call.number
        return not (
            number in self._done
            or call.returns < 0
            or call.is_held
            or number in route.watch_calls
            or number in self._session.actors.cancelled
            or name_of(call.method) == "__ray_ready__"
            or (call.method == STORE_SUBSCRIPTIONS and route.state == UNBOUND)
            or (ending.will_repeat and idempotency_bytes_of(call.method) != b"")
        )

    # -- Waiting ---------------------------------------------------------------------------------

    def _await_ready(self, ending: Ending) -> None:
        """Wait until no call is stuck, for as long as some become ready now and then."""
        now = time.monotonic()
        deadline, placed_by = now + ending.wait_s, now + min(_EXPLAIN_AFTER_S, ending.wait_s)
        fewest = None
        while backlogs := self._backlogs(ending):
            now = time.monotonic()
            stuck = [each for each in backlogs if each.stuck]
            count = sum(len(each.stuck) for each in stuck)
            if fewest is not None and count < fewest:
                deadline = now + ending.wait_s
            fewest = count if fewest is None else min(fewest, count)
            # A status tells who owns an actor, and an actor that cannot start deserves a notice.
            is_placed = now >= placed_by or all(each.route.process for each in backlogs)
            if now >= deadline or (is_placed and not stuck):
                return
            if stuck:
                self._explain(stuck[0].route, count, stuck[0].reason, ending)
            self._step(_STEP_S + (time.monotonic() - now) * 10)

    def _step(self, seconds: float) -> None:
        client = self._client
        if not client.io_thread.is_alive():  # The embedding program's loop has ended.
            client.receiver.read_control()
            client.periodic.run()
        pending = self._session.actors.by_number
        unlocated = self._session.actors.unlocated
        count = len(unlocated)
        client.receiver.wait_until(lambda: not pending or len(unlocated) < count, seconds)

    def _explain(self, route: ActorRoute, count: int, reason: str, ending: Ending) -> None:
        if time.monotonic() >= self._explain_at:
            self._explain_at = float("inf")
            _log.warning(
                "zray: the exit waits to hand over %d calls to %s, because %s. The wait ends after"
                " %g s without progress, or with Ctrl-C",
                *(count, _describe(route), reason, ending.wait_s),
            )

    # -- Sending ---------------------------------------------------------------------------------

    def _send(self, backlog: _Backlog, ending: Ending) -> None:
        client, route = self._client, backlog.route
        if not backlog.ready:
            return
        if client.hooks.before_send is not None:
            client.hooks.before_send()
        keeper = self._keepers.setdefault(route.actor, node_of(route.process or b""))
        left = len(backlog.ready)
        try:
            for calls in self._batches(route, backlog.ready):
                batch = CallsToKeep(route.actor, route.class_name, calls)
                explain = self._explain_transfer(route, left, ending)
                self._request(messages.HandOver(keeper, batch), ending, explain)
                self._done.update(each.call.number for each in calls)
                left -= len(calls)
        except errors.NodeDiedError:
            raise
        except errors.ZrayError as error:
            unsent = [each for each in backlog.ready if each.number not in self._done]
            self._warn(route, [each for each in unsent if each.number in route.pending], str(error))
            return
        if route.incarnation <= 0 and route.process is None and ending.wait_s >= _EXPLAIN_AFTER_S:
            _log.warning(
                "zray: %s has no worker yet. The node keeps %d calls to it until it starts",
                *(_describe(route), len(backlog.ready)),
            )

    def _explain_transfer(self, route: ActorRoute, left: int, ending: Ending) -> Callable[[], None]:
        return lambda: self._explain(route, left, "the node has not taken them yet", ending)

    def _batches(self, route: ActorRoute, calls: list[ActorCall]) -> Iterator[list[KeptCall]]:
        """Yield the calls that still have no outcome, with their references shared."""
        references = self._session.references
        at = 0
        while at < len(calls):
            batch: list[KeptCall] = []
            objects: set[bytes] = set()
            nbytes = 0
            with self._client.lock:
                unsent = {row.number for row in route.outgoing}
                while at < len(calls) and len(batch) < CALLS_MAX:
                    if len(objects) > _REFS_MAX:
                        knobs.reached("_REFS_MAX")
                        break
                    if nbytes > CALLS_BYTES_MAX:
                        break
                    call = calls[at]
                    at += 1
                    if call.number not in route.pending:
                        continue
                    refs = [*_refs_in(call.keepalive)]
                    for ref in refs:
                        references.share(ref.key)
                    sent_to = UNSENT if call.number in unsent else route.incarnation
                    ids = [ref.id for ref in refs]
                    row = row_of(route, call)
                    batch.append(KeptCall(row, retries_of(call.retries_left), sent_to, ids))
                    objects.update(ids)
                    nbytes += len(row.arguments)
            if batch:
                yield batch

    def _request(self, rpc: messages.HandOver, ending: Ending, explain: Callable[[], None]) -> None:
        """Send one request, and repeat it while the node keeps too many calls."""
        deadline = time.monotonic() + ending.wait_s
        while True:
            try:
                self._client.rpc.request_within(rpc, HANDOVER_WAIT_S + _REPLY_MARGIN_S, explain)
                return
            except errors.PendingCallsLimitError:
                if time.monotonic() >= deadline:
                    raise
                self._step(10 * _STEP_S)
            finally:
                explain()

    # -- Warnings --------------------------------------------------------------------------------

    def _warn(self, route: ActorRoute, calls: list[ActorCall], reason: str) -> None:
        if calls:
            self._done.update(each.number for each in calls)
            self._report(route, name_of(calls[0].method), len(calls), reason)

    def _warn_of_timers(self, ending: Ending) -> None:
        """Count the calls with `after` that are not due yet. A journal keeps other timers."""
        by_route: dict[ActorRoute, list[Any]] = {}
        for number, timer in self._session.timers.copy().items():
            is_owed = timer.period_s is None and timer.result is None and timer.trigger is None
            is_stored = timer.is_kept or (timer.owner is not None and timer.owner.journal_path)
            if is_owed and not is_stored and number not in self._done:
                self._done.add(number)
                if self._outlives(timer.route, ending):
                    by_route.setdefault(timer.route, []).append(timer)
        for route, timers in by_route.items():
            reason = "a timer ends with the process that has set it"
            self._report(route, timers[0].method_name, len(timers), reason)

    def _report(self, route: ActorRoute, method: str, count: int, reason: str) -> None:
        text = f"this process exits, and {count} calls to {_describe(route)} may be lost: {reason}"
        _log.warning("zray: %s", text)
        with contextlib.suppress(OSError):  # The node is gone, which the text says.
            self._client.sender.notify(
                messages.CallsLost(f"{route.class_name}.{method}", text, count)
            )


def _describe(route: ActorRoute) -> str:
    if route.name is not None:
        return f"actor {route.name[1]!r}"
    return f"actor {route.class_name} ({route.actor.hex()})"


def _refs_in(keepalive: object) -> Iterator[ObjectRef[Any]]:
    """Yield the references in a call's `keepalive`, which nests tuples and lists."""
    if isinstance(keepalive, ObjectRef):
        yield keepalive
    elif isinstance(keepalive, tuple | list):
        for each in keepalive:
            yield from _refs_in(each)
