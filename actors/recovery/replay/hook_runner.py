"""Runs __zray_start__ in a journaled actor, without letting it disturb a replay.

A replay needs the hook's connections, so the hook runs first. But the logged calls have seen the
saved attributes as the checkpoint has them. The hook's assignments to those are therefore undone
for the replay, and redone afterwards. If the replay has changed one, the hook runs again instead.
"""

import contextlib
import hashlib
from collections.abc import Collection, Generator, Mapping
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.protocol.method_names import STOP_HOOK
from zray.serialization.start_hook import UNSET, set_attributes

from .. import rng_state

if TYPE_CHECKING:
    from zray.client.call_timers import CallTimers
    from zray.journal.checkpoints import Checkpoint

    from ...methods.instance import Instance
    from ..components import Components


class HookRunner:
    """The start hook of one incarnation."""

    def __init__(self, timers: CallTimers, instance: Instance, parts: Components) -> None:
        self._timers, self._instance, self._parts = timers, instance, parts
        self.has_changed_state = False
        """Whether a checkpoint must precede the next logged call."""

    def run(self) -> bool:
        """Run the hook, and return whether the class has one."""
        instance = self._instance
        for number in instance.start_numbers:  # Those of the hook's earlier run.
            timer = self._timers.timers.get(number)
            if timer is not None and timer.owner is instance.info:
                self._timers.cancel(timer)
        instance.info.is_in_start_hook = True  # An exception ends the incarnation.
        with self._parts.outside_journal():
            has_hook = instance.run_start_hook()
        instance.info.is_in_start_hook = False
        # From now on the hook's threads may read the token while calls write to the journal.
        self._parts.checkpointer.fencing.write()
        return has_hook

    @contextlib.contextmanager
    def undone(self, checkpoint: Checkpoint | None, *, has_calls: bool) -> Generator[None]:
        """Give the saved attributes their values from the checkpoint, during a replay."""
        instance, replaced = self._instance, self._instance.transient.replaced
        left_out = replaced if checkpoint is None else checkpoint.transient
        names = [name for name in replaced if name not in (left_out or ())]
        self.has_changed_state = bool(names)
        if not (names and has_calls) or left_out is None:
            yield
            return
        assigned = self._values(names)
        set_attributes(instance.value, {name: replaced[name].earlier for name in names})
        before = self._digest(names)
        yield
        if before is not None and self._digest(names) == before:
            set_attributes(instance.value, assigned)
            return
        with self._parts.outside_journal():
            getattr(instance.value, STOP_HOOK, bool)()  # Only a plain actor replays.
        self.run_again({name: each.earlier for name, each in replaced.items() if name in left_out})

    def run_again(self, resources: Mapping[str, Any] = {}) -> None:
        """Release what the hook has acquired, reset those attributes too, and run the hook."""
        instance, rng = self._instance, rng_state.dump_rng_state()
        with self._parts.outside_journal():
            instance.stop_started()
        instance.reset_transients()
        set_attributes(instance.value, {**resources})
        self.run()
        rng_state.load_rng_state(rng)

    def _values(self, names: Collection[str]) -> dict[str, Any]:
        return {name: getattr(self._instance.value, name, UNSET) for name in names}

    def _digest(self, names: Collection[str]) -> bytes | None:
        instance, digest = self._instance, hashlib.blake2b()
        assert instance.version is not None
        try:
            encoded = instance.version.codec.dumps(self._values(names), instance.value)
        except errors.SerializationError:
            return None
        for part in encoded.parts:
            digest.update(part)
        return digest.digest()
