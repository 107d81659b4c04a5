"""Fetches the snapshots of a job's modules into the node's file cache, and mounts them."""

import io
import json
import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from zray.errors import RuntimeEnvSetupError, ZrayError
from zray.host.paths import folder_identity, from_portable, modified_at
from zray.protocol.log_lines import EDITED_IMPORT_PREFIX
from zray.protocol.runtime_env import (
    MANIFEST,
    SNAPSHOT_ROOT,
    ModuleManifest,
    ScriptModules,
    files_name,
)
from zray.serialization import sys_path
from zray.serialization.module_sources import imported
from zray.serialization.source_records import Source

from . import file_cache
from .module_overlay import Layer, overlay

Fetch = Callable[[bytes], bytes]
"""Returns an entry of the function table."""


class ScriptCopies:
    """The snapshots of one worker: its job's first one, and one from a reload or an upgrade.

    Args:
        directory: the node's directory.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._job: list[ScriptModules] = []
        self._later: list[ScriptModules] = []
        self._locks: dict[str, int] = {}
        self._mounted: list[ScriptModules] = []
        self._is_current = True
        imported.write_copy = self._write_copy

    def set_job(self, row: Sequence[Any] | None) -> None:
        """Take the ScriptModules from a job's details, which have also replaced sys.path."""
        self._job = [] if row is None else [ScriptModules(*row)]
        self._is_current = False

    def set_later(self, modules: ScriptModules) -> None:
        """Prefer these modules to the job's. All actors of a worker have the same ones."""
        if self._later != [modules]:
            self._later, self._is_current = [modules], False

    def _snapshots(self) -> list[ScriptModules]:
        """Return the latest snapshot of each folder, the latest first."""
        latest = {each.folder: each for each in (*self._job, *self._later) if each.is_snapshot}
        return [*reversed(latest.values())]

    def _path(self, modules: ScriptModules) -> str:
        name = files_name(file_cache.SCRIPT_PREFIX + modules.code_id.hex(), "")
        return file_cache.cache_path(self._directory, name)

    def are_unpacked(self) -> bool:
        return all(os.path.isdir(self._path(each)) for each in self._snapshots() if each.digest)

    def fetch(self, fetch: Fetch) -> None:
        """Unpack the snapshots that this node lacks.

        Raises:
            RuntimeEnvSetupError: an archive is lost, or the disk is full.
        """
        for modules in self._snapshots():
            if modules.digest and (path := self._path(modules)) not in self._locks:
                self._locks[path] = _acquire(path, modules, fetch)

    def mount(self, fetch: Fetch, preferred: Sequence[str]) -> bool:
        """Bring the import system up to date. Return whether it now finds other files.

        Args:
            preferred: the directories of the runtime_env.
        """
        if self._is_current:
            return False
        self.fetch(fetch)
        snapshots, self._is_current = self._snapshots(), True
        if not snapshots:
            imported.on_load = partial(self._report_edit, tuple(preferred))
            return False
        overlay.mount([*map(self._layer_of, snapshots)], preferred)
        sys_path.record_initial()  # The copies' paths mean nothing to other workers.
        has_changed, self._mounted = snapshots != self._mounted, snapshots
        return has_changed

    def _layer_of(self, modules: ScriptModules) -> Layer:
        folder = from_portable(modules.folder)
        is_home = bool(modules.identity) and folder_identity(folder or os.sep) == modules.identity
        layer = Layer(folder, os.sep, "", ModuleManifest({}, {}, {}, {}), is_home, modules.since)
        if not modules.digest:
            return layer
        copy = os.path.join(self._path(modules), "")
        try:
            with open(copy + MANIFEST, "rb") as file:
                manifest = ModuleManifest(**json.load(file))
        except FileNotFoundError:  # An archive of release 0.3 has only the script's folder.
            return layer._replace(root=os.path.join(folder, ""), copy=copy)
        return layer._replace(copy=os.path.join(copy, SNAPSHOT_ROOT, ""), manifest=manifest)

    def _write_copy(self, source: Source) -> str:
        """Put a journal's text of a module into the file cache, and return its path."""
        from zray.host.archives import pack_contents

        path = self._path(ScriptModules("", "", source.digest.hex()))
        name = os.path.basename(source.path)
        if path not in self._locks:
            pack_contents({name: source.text}, archive := io.BytesIO())
            self._locks[path] = file_cache.acquire(path, lambda: [archive.getvalue()])
        return os.path.join(path, name)

    def _report_edit(self, preferred: tuple[str, ...], source: Source, is_reload: bool) -> None:
        """Tell the driver of a job without snapshots that it may run another text of a module."""
        is_newer = any(0 < each.since < modified_at(source.path) for each in self._job)
        if is_newer and not is_reload and not source.path.startswith(preferred):
            revision = next((each.revision for each in self._later), 0)
            line = f"{EDITED_IMPORT_PREFIX}{revision} {source.checksum} {source.name}\n"
            os.write(2, line.encode(errors="replace"))


def _acquire(path: str, modules: ScriptModules, fetch: Fetch) -> int:
    try:
        return file_cache.acquire(path, lambda: [fetch(modules.code_id)])
    except (OSError, ZrayError) as error:
        raise RuntimeEnvSetupError(
            f"the modules of the program in {modules.folder or 'no folder'} could not be fetched to"
            f" this node: {error}",
            option="send_modules",
        ) from None
