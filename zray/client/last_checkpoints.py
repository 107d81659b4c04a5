"""Has the durable actors that end with a job finish their calls, and write a last checkpoint.

New code can resume from that checkpoint.
"""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from zray import errors
from zray.protocol.limits import HANDOVER_WAIT_S
from zray.protocol.method_names import LAST_CHECKPOINT, key_of
from zray.refs import ObjectRef
from zray.session.routes import UNBOUND, ActorRoute

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_log = logging.getLogger("zray")
_IDLE_EXIT_S = 120.0
"""The longest wait for the last checkpoint of an actor that has answered all calls."""
_BUSY_EXIT_S = 2.0
"""The longest wait for a reply of an actor at which no call is queued."""
_POLL_S = 0.02
_ROUNDS = 3
"""The further checkpoints that follow the hooks of other actors."""


class _Exit:
    """The wait for one actor, which goes on for as long as the actor answers calls."""

    def __init__(self, route: ActorRoute) -> None:
        self.route = route
        self.calls = route.pending.keys() - route.watch_calls
        """The unanswered calls from before the exit."""
        self.progress_at = time.monotonic()
        self.checkpoint: ObjectRef[Any] | None = None
        """The result of the latest request for a checkpoint."""
        self.was_overtaken = False
        """Whether the checkpoint has overtaken calls, as it does those of a waiting key."""

    @property
    def has_checkpoint(self) -> bool:
        return self.checkpoint is not None and self.checkpoint.key not in self.route.pending

    def is_working(self, now: float) -> bool:
        """Return whether more replies are worth a wait. This needs the session's lock."""
        if len(calls := self.calls & self.route.pending.keys()) < len(self.calls):
            self.calls, self.progress_at = calls, now
        self.was_overtaken |= bool(calls) and self.has_checkpoint
        stalled_s = now - self.progress_at
        if not calls or stalled_s < _BUSY_EXIT_S:
            return bool(calls)
        # A shard writes its checkpoint while keys wait, and the call of each such key has begun.
        keys = {key_of(self.route.pending[each].method) for each in calls}
        has_queue = len(calls) > (len(keys) if self.has_checkpoint else 1)
        return has_queue and stalled_s < HANDOVER_WAIT_S


class LastCheckpoints:
    """The durable actors that one driver has created. `call` is ActorClient's."""

    def __init__(self, client: CoreWorker, call: Callable[..., int]) -> None:
        self._client, self._call = client, call
        self._routes: WeakValueDictionary[bytes, ActorRoute] = WeakValueDictionary()

    def add(self, route: ActorRoute) -> None:
        self._routes[route.identity] = route

    def write(self) -> None:
        """Let all actors work through their calls at once, and wait for their checkpoints."""
        client = self._client
        if client.connection.closed or client.connection.node_died is not None:
            return
        with client.lock:
            exits = [_Exit(each) for each in [*self._routes.values()] if each.state != UNBOUND]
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
        while True:
            with self._client.lock:
                now = time.monotonic()
                busy = [each for each in busy if each.is_working(now)]
            if not busy:
                return
            self._client.receiver.wait_until(lambda: False, _POLL_S)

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
            _log.warning(
                "zray: durable actor %r ends without a last checkpoint (%s), and %d calls of"
                " this program may not have run. No answered call is lost, and the next run"
                " replays the calls with the stored code",
                route.durable.name if route.durable else route.class_name,
                reason,
                route.work_count - (ref.key in route.pending),
            )
        return False
