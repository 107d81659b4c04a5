"""Writes the steps of a key's turn to the rows of its attempts (recovery/steps.py)."""

from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING

from zray.client.task_context import RunningStep
from zray.serialization.instance_state import StateCodec

from ..execution_context import ExecutionContext
from ..recovery.step_values import State
from ..recovery.steps import Steps
from .turn import Turn, current_activation

if TYPE_CHECKING:
    from .turn_hooks import TurnHooks


class TurnSteps(Steps):
    """The steps of one turn."""

    def __init__(
        self, context: ExecutionContext, hooks: TurnHooks, turn: Turn, codec: StateCodec
    ) -> None:
        super().__init__(context, hooks.attempts_of(turn), hooks.parent_id)
        self._hooks, self._turn, self._codec = hooks, turn, codec

    def _state(self) -> State:
        key = self._turn.key
        return State(key.value, key.transient.substitutes if key.transient else (), self._codec)

    def is_in_call(self) -> bool:
        activation = current_activation.get()
        return self._hooks.turn() is self._turn and not (activation and activation.is_undone)

    def _write(self, step: RunningStep | None) -> Callable[[], None]:
        return partial(self._sync, self._hooks.log_step(self._turn, step.calls if step else ()))

    def _on_item(self, calls: Collection[int]) -> None:
        if calls:
            self._hooks.log_step(self._turn, calls)

    def _on_new_items(self) -> None:
        """A repeated turn gets no reply but those to calls with the same fingerprints."""

    def _sync(self, change: int) -> None:
        if self.is_in_call():
            self._hooks.sync(self._turn, change)

    def _dump_generators(self) -> bytes:
        self._hooks.random.leave(activation := self._turn.activation)
        return activation.generators.state if activation.generators else b""

    def _load_generators(self, state: bytes) -> None:
        self._hooks.random.install(self._turn.activation, state)
