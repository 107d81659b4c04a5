"""Reports a turn through the executor interface (methods/executor.py)."""

from collections.abc import Collection
from typing import Any

from zray.session.reference_counter import RefKey

from ..methods.executor import RunningCall, Suspension
from ..methods.instance import Instance
from .fibers import Fibers, driven_by
from .shard_store import ShardStore
from .turn import Turn


class RunningTurn(RunningCall):
    """The running call of a key (any thread)."""

    def __init__(
        self, instance: Instance, turn: Turn, store: ShardStore, fibers: Fibers, entered_at: float
    ) -> None:
        super().__init__(instance, turn.call, turn.running)
        self._turn, self._store, self._fibers, self.key = turn, store, fibers, turn.key.packed
        if turn.fiber is not None:  # A turn has no name and no start time while its key loads.
            self.name = self.name or f"{store.instance_class.__name__}.__init__"
            self.started_at = self.started_at or entered_at

    @property
    def label(self) -> str:
        return f"{self._store.label(self._turn.key.packed)}.{self.call.target.name}"

    @property
    def value(self) -> Any:
        return self._turn.key.value

    @property
    def is_finished(self) -> bool:
        return self._turn.is_finished

    @property
    def suspension(self) -> Suspension | None:
        fiber = self._turn.fiber
        frame = None if fiber is None or self._turn is self._fibers.turn else fiber.gr_frame
        if fiber is None or frame is None:
            return None
        parked = self._fibers.parked.get(fiber)
        return Suspension(frame, driven_by(frame), () if parked is None else parked.ref_keys)

    @property
    def parked_for(self) -> Collection[RefKey] | None:
        fiber = self._turn.fiber
        if (parked := None if fiber is None else self._fibers.parked.get(fiber)) is None:
            return None
        return parked.ref_keys if parked.is_strict else ()
