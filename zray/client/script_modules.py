"""Keeps the workers of a job on the version of the user's modules that its driver runs.

On a cluster, the driver takes a *snapshot* of those modules, and every worker imports from it
(actors/runtime_env/module_overlay.py). The archive is an entry of the function table, so it reaches
a node only when a worker there asks for it, and it outlives the driver as the classes of detached
actors do. The first snapshot is one of the job's details, beside sys.path. As a variable of the
workers it would keep every job from using the workers that a node has started in advance.

A worker never replaces a module. If the driver reloads one, or imports one that the snapshot lacks,
it takes a new snapshot and adds that to the runtime_env of new tasks and actors. They therefore get
other workers, and so does the work that they submit.

A single node takes no snapshot. A reload only gives new work other workers, which read the files.
They report a file that is newer than the job, and the driver warns if it runs an earlier text.
"""

import contextlib
import itertools
import logging
import os
import re
import sys
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zray.host import script_folder
from zray.host.paths import modified_at
from zray.protocol.runtime_env import MODULES, ScriptModules, merge_runtime_env
from zray.serialization.module_sources import imported
from zray.serialization.source_records import Source

from . import own_modules

if TYPE_CHECKING:
    from .core_worker import CoreWorker
    from .module_snapshot import Snapshot

_log = logging.getLogger("zray")
_revisions = itertools.count(1)
"""Remote functions outlive a session, so no two sessions share a revision."""


class JobModules:
    """The modules of one driver. Create it before the driver connects, and then call start().

    Args:
        runtime_env: the job's.
        takes_snapshots: whether the job may run on other machines, and sends its modules there.

    Raises:
        RuntimeEnvSetupError: a file cannot be read.
    """

    def __init__(self, runtime_env: Mapping[str, Any], *, takes_snapshots: bool) -> None:
        self._runtime_env = _with_absolute_paths(runtime_env)
        self._takes_snapshots = takes_snapshots
        self._since = time.time()
        self._earlier = set(sys.modules)
        self._texts: dict[str, bytes] = {}
        """By path, the snapshot's sources, and those that the driver has imported since."""
        self._checksums: dict[str, list[tuple[int, str]]] = {}
        """By module, the revision and the checksum of each text that the driver has run."""
        self.reloads: dict[str, int] = {}
        """The revision in which each module was last reloaded."""
        self._revision = self._published = self._last_reload = 0
        self._warned: set[str] = set()
        self._lock = threading.RLock()
        self._runtime: CoreWorker
        self._snapshot = self._take_snapshot() if takes_snapshots else None
        self._check_earlier_imports()
        self.record = self._record_of(self._snapshot)
        """The modules that new work runs."""

    def start(self, runtime: CoreWorker) -> None:
        """Watch the imports of a driver that has connected."""
        self._runtime = runtime
        runtime.job.modules, runtime.job.script_modules = self, self.record
        if self._snapshot is not None and self._snapshot.data:
            runtime.functions.store_with_next(self.record.code_id, self._snapshot.data)
        imported.install()
        imported.on_load = self._on_load
        if (shell := own_modules.ipython()) is not None:
            shell.events.register("pre_run_cell", self._on_cell)

    def stop(self) -> None:
        if imported.on_load == self._on_load:
            imported.on_load = None
        if (shell := own_modules.ipython()) is not None:
            with contextlib.suppress(ValueError):  # The shell has started after this session.
                shell.events.unregister("pre_run_cell", self._on_cell)

    # -- changes ---------------------------------------------------------------------------------

    def _on_cell(self, _cell: object = None) -> None:
        self._revision = self._runtime.job.revision = next(_revisions)

    def _on_load(self, source: Source, _is_reload: bool = False) -> None:
        """Record an import. The next submission acts on it, because more imports usually follow."""
        path, revision = os.path.abspath(source.path), next(_revisions)
        before, self._texts[path] = self._texts.get(path), source.text
        if before != source.text or source.name not in self._checksums:
            self._checksums.setdefault(source.name, []).append((revision, source.checksum))
        if self._is_new(source, before):
            self.reloads[source.name] = self._last_reload = revision
        self._revision = self._runtime.job.revision = revision

    def _is_new(self, source: Source, before: bytes | None) -> bool:
        """Return whether workers may have another text of a module that the driver imports."""
        if before is not None:
            return before != source.text
        # In a notebook, a task may have imported the file before the user has edited it.
        is_edited = own_modules.ipython() is not None and modified_at(source.path) > self._since
        return source.name in self._earlier or is_edited

    def refresh(self) -> None:
        """Give new work the modules that the driver runs now. Raises as the constructor does."""
        with self._lock:
            if self._published == self._revision:
                return
            for name, path in own_modules.autoreloaded(self._since).items():
                if (text := _read(path)) != self._texts.get(path):
                    self._on_load(Source(name, path, text))
            revision, is_reloaded = self._revision, self._last_reload > self._published
            if self._snapshot is None and is_reloaded:
                self._publish(self._record_of(None), is_reloaded=True)
            elif self._snapshot is not None and (is_reloaded or self._snapshot.lacks_modules()):
                if is_reloaded:  # The files that only tasks import have probably changed too.
                    files = own_modules.own_modules(self._snapshot.folder).values()
                    self._texts = {each: self._texts[each] for each in files if each in self._texts}
                snapshot = self._take_snapshot()
                self._publish(self._upload(snapshot), is_reloaded=is_reloaded)
                self._snapshot = snapshot
            self._published = revision

    def _publish(self, record: ScriptModules, *, is_reloaded: bool) -> None:
        job = self._runtime.job
        job.env_vars = merge_runtime_env(job.env_vars, {MODULES: record})
        self.record = record
        if is_reloaded and self._runtime_env.keys() & {"working_dir", "py_modules"}:
            from .runtime_env import set_job_env

            set_job_env(self._runtime, self._runtime_env)  # These copies take precedence.

    def for_upgrade(self) -> ScriptModules:
        """Return the modules as their files are now, whichever version the driver has imported."""
        self.refresh()
        if not self._takes_snapshots:
            return self.record
        from .module_snapshot import Snapshot

        return self._upload(Snapshot(self._runtime_env, {}, self._warn))

    # -- snapshots -------------------------------------------------------------------------------

    def _take_snapshot(self) -> Snapshot:
        from .module_snapshot import Snapshot

        snapshot = Snapshot(self._runtime_env, self._texts, self._warn)
        self._texts = snapshot.texts | self._texts
        return snapshot

    def _record_of(self, snapshot: Snapshot | None) -> ScriptModules:
        files = snapshot.record if snapshot else ("", "", "")
        return ScriptModules(*files, self._since, self._last_reload)

    def _upload(self, snapshot: Snapshot) -> ScriptModules:
        record = self._record_of(snapshot)
        if snapshot.data:
            self._runtime.functions.store(record.code_id, snapshot.data)
        return record

    # -- warnings --------------------------------------------------------------------------------

    def _check_earlier_imports(self) -> None:
        """Warn of each module whose file was edited between its import and init()."""
        started_at = own_modules.process_started_at()
        patched = own_modules.autoreloaded(started_at)
        for name, path in own_modules.own_modules(script_folder.find() or "").items():
            if not path.endswith(".py"):
                continue
            source = Source(name, path, self._texts.get(path) or _read(path))
            self._checksums[name] = [(0, source.checksum)]
            if name not in patched and own_modules.is_edited(source, started_at):
                self._warn_of_edit(name)

    def on_edited_import(self, report: str) -> None:
        """Handle a worker's "REVISION CHECKSUM MODULE" for a file that is newer than the job."""
        if (fields := re.fullmatch(r"(\d+) (\d+) (.+)", report)) is None:
            return  # A thread of the worker has printed into the line.
        revision, checksum, name = fields.groups()
        imports = self._checksums.get(name, [])
        if not imports and name not in self._earlier:
            return
        if not imports or checksum not in (each for _revision, each in imports):
            self._warn_of_edit(name)
            return
        since = min(each for each, its_checksum in imports if its_checksum == checksum)
        if int(revision) < since <= self.reloads.get(name, 0):
            self._warn(
                f"the module {name} was reloaded, so a new worker runs its new text even for work"
                " from before the reload. Upgrade the earlier actors, or create them again"
            )

    def _warn_of_edit(self, name: str) -> None:
        self._warn(
            f"the module {name} was edited after this program had imported it, so workers may run"
            " another version of it. Call importlib.reload() on it, or run the program again"
        )

    def _warn(self, text: str) -> None:
        if (cause := text.partition(", so ")[0]) not in self._warned:
            self._warned.add(cause)
            _log.warning("zray: %s", text)


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError:  # An editor is replacing it.
        return b""


def _with_absolute_paths(runtime_env: Mapping[str, Any]) -> dict[str, Any]:
    """Return a runtime_env that names the same files after the program has changed directory."""

    def absolute(path: Any) -> Any:
        return os.path.abspath(path) if type(path) is str and os.path.exists(path) else path

    result = dict(runtime_env)
    if "working_dir" in result:
        result["working_dir"] = absolute(result["working_dir"])
    if "py_modules" in result:
        result["py_modules"] = [*map(absolute, result["py_modules"])]
    return result
