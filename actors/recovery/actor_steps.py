"""Writes the steps of a single actor to its journal. keyed/turn_steps.py does that for a key."""

from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING

from zray.client.task_context import RunningStep

from .. import current_task
from ..execution_context import ExecutionContext
from ..methods.instance import Instance
from . import rng_state
from .step_values import State
from .steps import Steps

if TYPE_CHECKING:
    from .components import Components


class ActorSteps(Steps):
    """The steps of one call, or of __init__."""

    def __init__(self, context: ExecutionContext, instance: Instance, parts: Components) -> None:
        super().__init__(context, parts.attempts, parts.deduplicator.parent_id)
        self._instance, self._parts = instance, parts
        self._written = self._synced = 0

    def _state(self) -> State:
        instance = self._instance
        assert instance.version is not None
        return State(instance.value, instance.transient.substitutes, instance.version.codec)

    def is_in_call(self) -> bool:
        has_ended = current_task.is_background() or self._instance.ended
        return self._log.current is self._attempts and not has_ended

    def _write(self, step: RunningStep | None) -> Callable[[], None]:
        parts = self._parts
        if parts.log.pins.is_replaying:
            self._log.refuse("taken a step that the journal lacks")
        if parts.commits.is_in_call:
            with parts.log.interactions.suspended():
                parts.outgoing.mark_sending()
        parts.log.archive.write_code()
        self._log.write_unlogged()
        self._written += 1
        return partial(self._sync, self._written)

    def _on_item(self, calls: Collection[int]) -> None:
        if self._parts.log.is_replayed:  # The method may return and leave the generator suspended.
            self._write(None)

    def _on_new_items(self) -> None:
        self._parts.recorder.forget_earlier()

    def _sync(self, written: int) -> None:
        if written > self._synced and self.is_in_call():
            self._synced = self._written
            self._parts.checkpointer.sync_copies()
            self._context.runtime.connection.check_usable()  # The node's death ends the wait too.

    def _dump_generators(self) -> bytes:
        return rng_state.dump_rng_state()

    def _load_generators(self, state: bytes) -> None:
        rng_state.load_rng_state(state)
