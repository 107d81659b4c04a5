"""Selects the code with which an incarnation recovers: the current code, or the journal's.

States may cross a change of code, but calls never do. If the journal has calls after its checkpoint
and the code is to change, the stored code runs them first, and the actor then reloads
(methods/code_changes.py). Each run of a script counts as such a change, even without an edit: the
pickle of its class has that run's globals, and the logged arguments have that run's classes.

The open calls of a shard (keyed/open_calls.py) are rows of its state, and may wait for days. They
need the stored code only if the sources or the captured globals differ. check_state() decides that
once the state is loaded.
"""

from contextlib import nullcontext
from typing import TYPE_CHECKING

from zray.journal.checkpoints import Origin
from zray.journal.journal_reader import JournalContents
from zray.protocol.method_names import name_of
from zray.protocol.rows import ActorStart
from zray.protocol.specs import NEW, REPLAY
from zray.serialization import code_objects, functions, sources
from zray.serialization.module_sources import SCRIPT, imported, script_source
from zray.serialization.source_records import stored_sources

from ..execution_context import ExecutionContext
from ..methods.code_changes import Reload
from ..methods.instance import SYSTEM_METHODS, TIMER_METHODS, Instance
from ..methods.versions import ClassVersion
from .captured_values import checksum_of_captured
from .replay.replayer import ErrorFactory, Replayer
from .state_store import HasStore, StateStore

if TYPE_CHECKING:
    from .migrator import Migrator


def load_requested(context: ExecutionContext, class_id: bytes, revision: int = 0) -> ClassVersion:
    """Load the class that the actor's creator or an upgrade has passed."""
    cls = context.load_code(class_id)
    version = ClassVersion(cls, class_id)
    version.script, version.revision = script_source(), revision
    if issubclass(cls, HasStore):
        version.captured = checksum_of_captured(cls)
    return version


class CodeSelection:
    """The selection for one incarnation whose journal has an origin."""

    def __init__(
        self,
        context: ExecutionContext,
        instance: Instance,
        contents: JournalContents,
        replayer: Replayer,
        error: ErrorFactory,
        migrator: Migrator | None,
    ) -> None:
        self._migrator = migrator
        assert contents.origin is not None
        self._context, self._instance, self._error = context, instance, error
        self._contents, self._replayer = contents, replayer
        self._origin: Origin = contents.origin
        self._changes = instance.code_changes
        stored = stored_sources(self._origin.sources, contents.code)
        self._script, self._modules = stored.pop(SCRIPT, None), [*stored.values()]
        self.is_resumed = self._origin.actor != instance.actor
        is_created = self.is_resumed and not instance.lifecycle.is_revived
        self.has_new_creator = is_created or self._origin.is_interim
        """Whether the state has yet to move to the class of the program that resumes it."""
        self.is_changed = False
        """Whether the selected code is not the journal's, so a checkpoint must precede any call."""
        self._is_edited = False

    def select(self, start: ActorStart) -> ClassVersion:
        """Load the code. Raises Reload if this process cannot run it."""
        changes, origin = self._changes, self._origin
        changes.is_upgraded = origin.revision >= changes.current.revision
        if changes.current.stage != NEW:
            changes.require_stored_modules(self._modules)
            version = self._load_stored()
            return self._as_interim(version) if changes.current.stage == REPLAY else version
        upgrade = None if changes.is_upgraded else changes.upgrade
        if upgrade is None and not self.has_new_creator:
            return self._select_for_restart()
        changes.require_current_modules()
        class_id = start.class_id if upgrade is None else upgrade.class_id
        revision = origin.revision if upgrade is None else changes.current.revision
        version = load_requested(self._context, class_id, revision)
        is_same_script = self._script is None or self._script.is_same_code(version.script)
        is_edited = upgrade is not None or not is_same_script or imported.changed(self._modules)
        if not self._has_calls():
            self.is_changed = changes.is_upgraded = True
            has_same_values = origin.captured in (0, version.captured)
            has_source = self._script is not None  # A notebook has none.
            # The hashes of a call's arguments cover the bytecode of its lambdas.
            stored_class = self._contents.code.get(origin.class_id, b"")  # If it is durable.
            is_foreign = code_objects.has_foreign_code(stored_class)
            self._is_edited = bool(is_edited) or is_foreign or not (has_same_values and has_source)
            return version
        if is_edited:
            raise Reload(changes.to(REPLAY, self._modules))
        with sources.without_fetch():
            old = functions.load(self._contents.code[origin.class_id])
        return self._as_interim(self._stored_version(old))

    def _select_for_restart(self) -> ClassVersion:
        changes = self._changes
        try:
            version = self._load_stored()
        finally:
            # Loading the class has set sys.path, even if an edit has broken one of its modules.
            self.is_changed = self._is_edited = bool(imported.changed(self._modules))
            changes.may_roll_back |= self.is_changed
        if self.is_changed:
            if self._has_calls():
                raise Reload(changes.to(REPLAY, self._modules))
            if self._context.shared and imported.edited():  # An earlier actor has imported them.
                raise Reload(changes.to(NEW))
        return version

    def check_state(self, store: StateStore) -> None:
        """Raise Reload if the loaded state has calls that other code has begun."""
        if self._is_edited and self._migrator is None and store.has_open_calls():
            raise Reload(self._changes.to(REPLAY, self._modules))

    def _as_interim(self, version: ClassVersion) -> ClassVersion:
        version.is_interim, self._changes.next = self.has_new_creator, self._changes.to(NEW)
        return version

    def _load_stored(self) -> ClassVersion:
        is_old = self._instance.spec.durable or self._instance.lifecycle.is_revived
        with sources.without_fetch() if is_old else nullcontext():
            return self._stored_version(self._context.load_code(self._origin.class_id))

    def _stored_version(self, cls: type) -> ClassVersion:
        origin = self._origin
        has_no_checkpoint = self._contents.checkpoint is None
        if self._migrator and (has_no_checkpoint or self._finished_methods() - SYSTEM_METHODS):
            self._migrator.check_code(cls, self._error)
        version = ClassVersion(cls, origin.class_id)
        version.script, version.revision = self._script, origin.revision
        version.captured = origin.captured
        return version

    def _finished_methods(self) -> set[str]:
        calls = self._replayer.finished_calls()
        return {name_of(call.method) for call in calls if not call.is_cancelled}

    def _has_calls(self) -> bool:
        """Return whether the recovery runs calls that the journal's code has run or begun."""
        return bool(
            self._contents.checkpoint is None
            or self._finished_methods() - (SYSTEM_METHODS - TIMER_METHODS)
            or self._contents.sending_calls()
            or (not self.is_resumed and self._replayer.running_call())
        )
