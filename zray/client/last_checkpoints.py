"""Has the durable actors that end with a job write a checkpoint, from which new code can resume."""

import logging
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from zray import errors
from zray.protocol.limits import HANDOVER_WAIT_S
from zray.refs import ObjectRef
from zray.session.routes import UNBOUND, ActorRoute

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_log = logging.getLogger("zray")
_IDLE_EXIT_S, _BUSY_EXIT_S = 120.0, 2.0
"""The longest waits for the last checkpoints: of idle actors, and of busy ones."""


class LastCheckpoints:
    """The durable actors that one driver has created. `call` is ActorClient's."""

    def __init__(self, client: CoreWorker, call: Callable[..., int]) -> None:
        self._client, self._call = client, call
        self._routes: WeakValueDictionary[bytes, ActorRoute] = WeakValueDictionary()

    def add(self, route: ActorRoute) -> None:
        self._routes[route.identity] = route

    def write(self) -> None:
        if self._client.connection.closed or self._client.connection.node_died is not None:
            return
        started_at, requests = time.monotonic(), list[Any]()
        for route in [*self._routes.values()]:
            if route.state != UNBOUND:
                deadline = started_at + (_BUSY_EXIT_S if route.work_count else _IDLE_EXIT_S)
                route.max_pending_calls = -1
                number = self._call(route, "__zray_checkpoint__", 1, (), {}, 0, None)
                requests.append((route, ObjectRef(self._client, number), deadline))
        for route, ref, deadline in requests:
            try:
                self._await_checkpoint(route, ref, deadline, started_at + HANDOVER_WAIT_S)
            except errors.ActorDiedError, errors.NodeDiedError:
                continue  # An actor whose last handle was dropped has written one as it ended.
            except errors.ZrayError as error:
                reason = "it is busy" if isinstance(error, errors.GetTimeoutError) else error
                _log.warning(
                    "zray: durable actor %r ends without a last checkpoint (%s), and %d calls of"
                    " this program may not have run. No answered call is lost, and the next run"
                    " replays the calls with the stored code",
                    route.durable.name,
                    reason,
                    route.work_count - (ref.key in route.pending),
                )

    def _await_checkpoint(
        self, route: ActorRoute, ref: ObjectRef[Any], deadline: float, last_deadline: float
    ) -> None:
        """Wait until the deadline, and beyond it while the actor works through earlier calls."""
        while True:
            before = route.work_count
            try:
                self._client.getter.get_one(ref, max(0.0, deadline - time.monotonic()))
                return
            except errors.GetTimeoutError:
                deadline = time.monotonic() + _BUSY_EXIT_S
                if route.work_count >= before or deadline > last_deadline:
                    raise
