"""Calls whose arguments are on other nodes, in a program that must not wait for them.

What    AbsentArguments has them brought, and holds a call back until they are here, with all later
        calls of its actor: they run in the order they came.
Never   waits, or reads a value.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from zray.client.core_worker import Runtime
from zray.protocol import outcome
from zray.protocol.arguments import stored_inputs
from zray.protocol.ids import NODE_PREFIX_BYTES
from zray.session.reference_counter import Key

from ..work_queue import ActorCall


class _Line:
    """The calls of one actor that wait; the first for its arguments, the others for it."""

    def __init__(self) -> None:
        self.calls: deque[ActorCall] = deque()
        self.missing: set[Key] = set()
        self.held: list[Key] = []
        """References that keep the arguments here until the call has run."""


class AbsentArguments:
    """What one program waits for.

    Args:
        runtime: of the process.
        wake: called (any thread) when a call may run.
    """

    def __init__(self, runtime: Runtime, wake: Callable[[], None]) -> None:
        self._runtime = runtime
        self._wake = wake
        self.lines: dict[bytes, _Line] = {}
        """By actor: while it has one, all its calls come here."""
        self.ready: deque[bytes] = deque()
        """Actors whose first call may run."""

    def holds_back(self, call: ActorCall) -> bool:
        """Whether a call has to wait: it is kept then, and comes back from take()."""
        line = self.lines.get(call.actor)
        if line is None:
            absent = self._absent(call)
            if not absent:
                return False
            line = self.lines[call.actor] = _Line()
            line.calls.append(call)
            self._bring(call.actor, line, absent)
        else:
            line.calls.append(call)
        return True

    def take(self) -> tuple[ActorCall, list[Key]]:
        """Return a call whose arguments are here, and references to drop when it has run."""
        actor = self.ready.popleft()
        line = self.lines[actor]
        call, held = line.calls.popleft(), line.held
        line.held = []
        if line.calls:
            self._bring(actor, line, self._absent(line.calls[0]))
        else:
            del self.lines[actor]
        return call, held

    def _absent(self, call: ActorCall) -> list[Key]:
        runtime = self._runtime
        # What is "stored" lies on the node of its caller.
        is_foreign = call.client[:NODE_PREFIX_BYTES] != runtime.connection.node[:NODE_PREFIX_BYTES]
        return [
            runtime.session.references.key_of(identity)
            for identity, found in stored_inputs(call.arguments).items()
            if is_foreign or found[0] == outcome.ELSEWHERE
        ]

    def _bring(self, actor: bytes, line: _Line, keys: list[Key]) -> None:
        runtime = self._runtime
        with runtime.lock:
            for key in keys:
                runtime.session.references.restore(key)
        line.held, line.missing = keys, set(keys)
        for key in keys:
            if runtime.waiter.when_ready(key, partial(self._came, actor, line, key)):
                line.missing.discard(key)
        if not line.missing:
            self.ready.append(actor)

    def _came(self, actor: bytes, line: _Line, key: Key) -> None:
        line.missing.discard(key)
        if not line.missing:
            self.ready.append(actor)
            self._wake()
