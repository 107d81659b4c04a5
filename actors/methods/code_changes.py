"""The progress of one actor's change of code, as one incarnation sees it.

A process never replaces the code that it has loaded. The actor *reloads* instead: its node restarts
it in a fresh process, which uses up no restart. The node keeps a CodeChange in its Lifecycle,
whose stage tells the next incarnation what to load:

    NEW       the current modules, and the class of the actor's creator or of its upgrade
    REPLAY    the stored code, which replays the logged calls, writes a checkpoint and reloads
    ROLLBACK  the stored code, which goes on, because the new code has failed to start

The first checkpoint of the new code commits a change. Every step before that can be repeated, so a
crash at any point leaves the whole state with either the old or the new code.
"""

import hashlib
import os
from collections.abc import Sequence
from typing import Any, ClassVar

from zray.protocol.ids import CODE_VARIABLE
from zray.protocol.packing import packb
from zray.protocol.rows import ActorStart
from zray.protocol.specs import NEW, ROLLBACK, CodeChange, UpgradeSpec
from zray.serialization.module_sources import imported
from zray.serialization.source_records import Source


class Reload(BaseException):
    """Ends the start of an incarnation, because the actor needs a fresh process."""

    def __init__(self, change: CodeChange) -> None:
        self.change = change


class CodeChanges:
    """The CodeChange with which an incarnation has started, and the one with which it ends."""

    __slots__ = ("_class_id", "_is_fresh", "current", "is_upgraded", "may_roll_back", "next")
    _is_process_used: ClassVar[bool] = False

    def __init__(self, start: ActorStart) -> None:
        self.current = start.lifecycle.code_change or CodeChange()
        self.next: CodeChange | None = None
        """Set if the actor reloads after the running call, or after its interrupted calls."""
        self.is_upgraded = False
        """Whether the state has moved to the class of the upgrade."""
        self.may_roll_back = self.current.is_pending and self.current.stage != ROLLBACK
        """Whether the stored code takes over if this incarnation fails to start."""
        self._class_id = start.class_id
        self._is_fresh = not CodeChanges._is_process_used and CODE_VARIABLE in os.environ
        CodeChanges._is_process_used = True

    @property
    def upgrade(self) -> UpgradeSpec | None:
        """The latest upgrade, unless it has failed."""
        return None if self.current.failure else self.current.upgrade

    def to(self, stage: str, stored: Sequence[Source] = (), **fields: Any) -> CodeChange:
        """Return the change for the next incarnation.

        Shared actors that take the same step get the same key, so they share a process again.
        """
        change = self.current._replace(stage=stage, **fields)
        upgrade = change.upgrade
        code = self._class_id if upgrade is None else (upgrade.class_id, upgrade.script_modules)
        texts = sorted(each.digest for each in stored or imported.edited())
        step = packb([change.process_key, stage, code, texts])
        return change._replace(process_key=hashlib.blake2b(step, digest_size=8).hexdigest())

    def require_current_modules(self) -> None:
        """Raise Reload if this process has imported a module that was edited afterwards."""
        if imported.edited():
            if not self._is_fresh:
                raise Reload(self.to(NEW))
            imported.unload()  # The worker's template has preloaded them.

    def require_stored_modules(self, stored: Sequence[Source]) -> None:
        """Import these sources instead of the files, or raise Reload if it is too late for that."""
        if self._is_fresh:
            imported.unload()
        if not imported.pin(stored):
            raise Reload(self.to(self.current.stage, stored))
