"""Defers calls whose arguments are on other nodes, because an embedding program must not block.

A call is held until its arguments have been fetched. All later calls of the same actor are held
too, so that they run in order.
"""

from collections import deque
from collections.abc import Callable
from functools import partial

from zray.client.core_worker import CoreWorker
from zray.protocol import outcome
from zray.protocol.arguments import stored_inputs
from zray.protocol.ids import NODE_PREFIX_BYTES
from zray.session.reference_counter import RefKey

from ..actor_call import ActorCall


class _WaitQueue:
    """One actor's deferred calls. The first waits for its arguments and blocks the others."""

    def __init__(self) -> None:
        self.calls: deque[ActorCall] = deque()
        self.missing: set[RefKey] = set()
        self.refs: list[RefKey] = []
        """The references that keep the arguments on this node until the call has run."""


class ArgumentWaiter:
    """The deferred calls of one program.

    Args:
        wake: called from any thread when a call becomes ready.
    """

    def __init__(self, runtime: CoreWorker, wake: Callable[[], None]) -> None:
        self._runtime = runtime
        self._wake = wake
        self.queues: dict[bytes, _WaitQueue] = {}
        """The queue of each actor that has one. All its calls then pass through that queue."""
        self.ready: deque[bytes] = deque()
        """Actors whose first call may run."""

    def defer(self, call: ActorCall) -> bool:
        """Defer a call if necessary and return whether it was. take() returns it later."""
        queue = self.queues.get(call.actor)
        if queue is None:
            remote = self._remote_arguments(call)
            if not remote:
                return False
            queue = self.queues[call.actor] = _WaitQueue()
            queue.calls.append(call)
            self._fetch(call.actor, queue, remote)
        else:
            queue.calls.append(call)
        return True

    def take(self) -> tuple[ActorCall, list[RefKey]]:
        """Return a ready call, and the references to drop after it has run."""
        actor = self.ready.popleft()
        queue = self.queues[actor]
        call, refs = queue.calls.popleft(), queue.refs
        queue.refs = []
        if queue.calls:
            self._fetch(actor, queue, self._remote_arguments(queue.calls[0]))
        else:
            del self.queues[actor]
        return call, refs

    def _remote_arguments(self, call: ActorCall) -> list[RefKey]:
        runtime = self._runtime
        # A STORED outcome refers to the memory of the caller's node.
        is_foreign = call.client[:NODE_PREFIX_BYTES] != runtime.connection.node[:NODE_PREFIX_BYTES]
        return [
            runtime.session.references.ref_key_of(object_id)
            for object_id, result in stored_inputs(call.arguments).items()
            if is_foreign or result[0] == outcome.REMOTE
        ]

    def _fetch(self, actor: bytes, queue: _WaitQueue, ref_keys: list[RefKey]) -> None:
        runtime = self._runtime
        with runtime.lock:
            for ref_key in ref_keys:
                runtime.session.references.restore(ref_key)
        queue.refs, queue.missing = ref_keys, set(ref_keys)
        for ref_key in ref_keys:
            if runtime.waiter.when_ready(ref_key, partial(self._on_arrived, actor, queue, ref_key)):
                queue.missing.discard(ref_key)
        if not queue.missing:
            self.ready.append(actor)

    def _on_arrived(self, actor: bytes, queue: _WaitQueue, ref_key: RefKey) -> None:
        queue.missing.discard(ref_key)
        if not queue.missing:
            self.ready.append(actor)
            self._wake()
