"""Has the durable actors that end with a job finish their calls, and write a last checkpoint.

New code can resume from that checkpoint.
"""

import logging
import os
import sys
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from zray import errors
from zray.net.endpoints import ipc_endpoint
from zray.protocol import messages, version
from zray.protocol.ids import OWNER_VARIABLE
from zray.protocol.limits import HANDOVER_WAIT_S, QUERY_ROWS_MAX
from zray.protocol.messages import StopAtExit
from zray.protocol.method_names import (
    END_KEY_TIMER,
    END_TIMER,
    KEEP_TIMER,
    LAST_CHECKPOINT,
    TIMER_ID,
    key_of,
    name_of,
    options_of,
)
from zray.protocol.sweep import Sweep
from zray.refs import ObjectRef
from zray.session.routes import ALIVE, DEAD, UNBOUND, ActorRoute

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_log = logging.getLogger("zray")
_IDLE_EXIT_S = 120.0
"""The longest wait for the start of an actor, and for its checkpoint after it has answered all
calls."""
_BUSY_EXIT_S = 2.0
"""The longest wait for the reply to a call that may be endless, and for any reply after Ctrl-C."""
_POLL_S = 0.02
_QUERY_S = 0.5
"""The time between two queries for the actors that have yet to start."""
_ROUNDS = 3
"""The further checkpoints that follow the hooks of other actors."""


class _Exit:
    """The wait for one actor, which goes on for as long as the actor answers calls."""

    def __init__(self, route: ActorRoute) -> None:
        self.route = route
        self.calls = route.pending.keys() - route.watch_calls
        """The unanswered calls from before the exit."""
        self.name = route.durable.name if route.durable else route.class_name
        self.started_at = self.progress_at = time.monotonic()
        self.checkpoint: ObjectRef[Any] | None = None
        """The result of the latest request for a checkpoint."""
        self.was_overtaken = False
        """Whether the checkpoint has overtaken calls, as it does those of a waiting key."""

    @property
    def has_checkpoint(self) -> bool:
        return self.checkpoint is not None and self.checkpoint.key not in self.route.pending

    def count_unanswered(self) -> int:
        """Count the program's own unanswered calls. A delayed call counts until it is stored."""
        calls = map(self.route.pending.get, self.calls)
        return sum(
            name_of(each.method) not in (END_TIMER, END_KEY_TIMER)
            and TIMER_ID not in options_of(each.method)
            for each in calls
            if each is not None
        )

    def is_working(self, now: float, starting: set[str], *, is_interrupted: bool) -> bool:
        """Return whether more replies are worth a wait. This needs the session's lock."""
        if len(calls := self.calls & self.route.pending.keys()) < len(self.calls):
            self.calls, self.progress_at = calls, now
        if calls and self.has_checkpoint and not self.was_overtaken:
            self.was_overtaken, self.progress_at = True, now
        stalled_s, waited_s = now - self.progress_at, now - self.started_at
        if not calls:
            return False
        if is_interrupted:
            return stalled_s < _BUSY_EXIT_S and waited_s < HANDOVER_WAIT_S
        if self.route.actor.hex() in starting and waited_s < _IDLE_EXIT_S:
            self.progress_at = now
        return stalled_s < _BUSY_EXIT_S or (
            stalled_s < HANDOVER_WAIT_S and not self._may_be_endless()
        )

    def _may_be_endless(self) -> bool:
        """Return whether each unanswered call seems to run a method of the user's."""
        methods = [self.route.pending[each].method for each in self.calls]
        keys = {*map(key_of, methods)}
        # A shard writes its checkpoint while keys wait, but not while one of them starts.
        have_begun = len(methods) == len(keys) and (self.has_checkpoint or keys == {None})
        return have_begun and KEEP_TIMER not in map(name_of, methods)


class LastCheckpoints:
    """The actors that need a last call from one driver. `call` is ActorClient's."""

    def __init__(self, client: CoreWorker, call: Callable[..., int]) -> None:
        self._client, self._call = client, call
        self._routes: WeakValueDictionary[bytes, ActorRoute] = WeakValueDictionary()
        self._of_workers: dict[bytes, str] = {}
        """The names of those that workers have created, by id. The route of an id may change."""
        self._sweep = Sweep()
        client.session.on_stop_at_exit = self._on_stop_at_exit

    def add(self, route: ActorRoute) -> None:
        self._routes[route.identity] = route

    def add_for_hook(self, route: ActorRoute, name: str) -> None:
        """Have the job's driver stop a new actor, whose __zray_stop__ the job's end would skip."""
        client, driver = self._client, self._client.connection.job
        if client.connection.role == "driver":
            self.add(route)
        elif driver and OWNER_VARIABLE not in os.environ and version.in_use() >= StopAtExit.since:
            with client.lock:
                endpoint = ipc_endpoint(client.connection.directory, driver.hex())
                client.session.outbox.connect(driver, endpoint)
                request = StopAtExit(route.actor, name, route.max_pending_calls)
                client.session.outbox.message(driver, request)
            client.sender.flush()

    def _on_stop_at_exit(self, message: StopAtExit) -> None:
        actors = self._client.session.actors
        if self._sweep.is_due(len(self._of_workers)):  # An actor's end removes its route.
            self._of_workers = {k: v for k, v in self._of_workers.items() if k in actors.routes}
        actors.watch(message.actor, message.max_pending_calls)  # Later handles share the route.
        self._of_workers[message.actor] = message.name

    def _all_routes(self) -> list[ActorRoute]:
        routes = [*self._routes.values()]
        for actor, name in self._of_workers.items():
            if (route := self._client.session.actors.routes.get(actor)) is not None:
                route.class_name = route.class_name or name
                routes.append(route)
        return routes

    def write(self, routes: Collection[ActorRoute] = ()) -> None:
        """Let these actors, or all, work through their calls, and wait for their checkpoints."""
        client = self._client
        if client.connection.closed or client.connection.node_died is not None:
            return
        with client.lock:
            exits = [_Exit(each) for each in routes or self._all_routes() if each.state != UNBOUND]
        busy = [each for each in exits if each.calls]
        for each in exits:
            self._request(each)
        with suppress(errors.NodeDiedError):
            self._await_calls(busy)
            for each in busy:
                if each.was_overtaken and not each.calls:
                    self._request(each)
        for _ in range(_ROUNDS):
            has_run_hooks = [self._await_checkpoint(each) for each in exits]
            exits = [each for each in exits if each.has_checkpoint]
            if not any(has_run_hooks):
                return
            for each in exits:  # A __zray_stop__ may have called an actor that had stopped.
                self._request(each)
        for each in exits:
            self._await_checkpoint(each)

    def _request(self, exit_: _Exit) -> None:
        exit_.route.max_pending_calls = -1
        if exit_.checkpoint is not None:
            self._client.getter.mark_all_retrieved([exit_.checkpoint])
        number = self._call(exit_.route, LAST_CHECKPOINT, 1, (), {}, 0, None)
        exit_.checkpoint = ObjectRef(self._client, number)

    def _await_calls(self, busy: list[_Exit]) -> None:
        last_error = getattr(sys, "last_exc", None) if self._client.job.is_exiting else None
        is_interrupted = isinstance(sys.exception() or last_error, KeyboardInterrupt)
        is_announced, starting, queried_at = False, set[str](), time.monotonic()
        while True:
            if time.monotonic() > queried_at + _QUERY_S:
                starting, queried_at = self._starting_actors(), time.monotonic()
            with self._client.lock:
                now = time.monotonic()
                busy = [
                    each
                    for each in busy
                    if each.is_working(now, starting, is_interrupted=is_interrupted)
                ]
            if not busy:
                return
            if not is_announced and now - busy[0].started_at > _BUSY_EXIT_S:
                is_announced = True
                _log.warning(
                    "zray: the exit waits for %d calls of actor %r%s. Ctrl-C ends the wait, and"
                    " those calls may then not run",
                    sum(each.count_unanswered() for each in busy),
                    busy[0].name,
                    f" and {len(busy) - 1} more" if busy[1:] else "",
                )
            self._client.receiver.wait_until(lambda: False, _POLL_S)

    def _starting_actors(self) -> set[str]:
        """Ask for the actors that have yet to start. A route is ALIVE once it has a worker."""
        filters = [["state", "!=", ALIVE], ["state", "!=", DEAD]]
        query = {"of": "actors", "filters": filters, "limit": QUERY_ROWS_MAX, "detail": False}
        with suppress(errors.ZrayError):
            reply = self._client.rpc.request(messages.Inspect("state", query))
            return {row["actor_id"] for row in reply["rows"]}
        return set()

    def _await_checkpoint(self, exit_: _Exit) -> bool:
        """Wait for one checkpoint, and return whether a __zray_stop__ has preceded it."""
        route, ref = exit_.route, exit_.checkpoint
        assert ref is not None
        try:
            return bool(self._client.getter.get_one(ref, 0.0 if exit_.calls else _IDLE_EXIT_S))
        except errors.ActorDiedError, errors.NodeDiedError:
            pass  # An actor whose last handle was dropped has written one as it ended.
        except errors.ZrayError as error:
            reason = "it is busy" if isinstance(error, errors.GetTimeoutError) else error
            text = (
                "zray: durable actor %r ends without a last checkpoint (%s), and %d calls of"
                " this program may not have run. No answered call is lost, and the next run"
                " replays the calls with the stored code"
                if route.durable
                else "zray: actor %r ends before its __zray_stop__ has returned (%s), and %d calls"
                " of this program may not have run"
            )
            _log.warning(text, exit_.name, reason, exit_.count_unanswered())
        return False
