"""Fetches the modules below a script's folder into the node's file cache, and mounts them.

A worker on the driver's own machine imports from the folder itself, and fetches nothing.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from zray.errors import RuntimeEnvSetupError, ZrayError
from zray.host.paths import folder_identity, from_portable
from zray.protocol.runtime_env import ScriptModules, files_name
from zray.serialization import sys_path

from . import file_cache

Fetch = Callable[[bytes], bytes]
"""Returns an entry of the function table."""


class ScriptCopies:
    """The script modules of one worker: those of its job, and those of its actors' upgrades.

    Args:
        directory: the node's directory.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._job: list[ScriptModules] = []
        self._upgrades: list[ScriptModules] = []
        self._locks: dict[str, int] = {}
        self._mounted: dict[str, str] = {}
        self._is_current = True

    def set_job(self, row: Sequence[str] | None) -> None:
        """Take the ScriptModules from a job's details, which have also replaced sys.path."""
        self._job = [] if row is None else [ScriptModules(*row)]
        self._is_current = False

    def set_upgrade(self, modules: ScriptModules) -> None:
        """Prefer an upgrade's modules to the job's. All actors of a worker have the same ones."""
        if self._upgrades != [modules]:
            self._upgrades, self._is_current = [modules], False

    def _path(self, modules: ScriptModules) -> str:
        folder = from_portable(modules.folder)
        if modules.identity and folder_identity(folder) == modules.identity:
            return folder
        name = files_name(file_cache.SCRIPT_PREFIX + modules.code_id.hex(), "")
        return file_cache.cache_path(self._directory, name)

    def are_unpacked(self) -> bool:
        return all(os.path.isdir(self._path(each)) for each in self._job)

    def fetch(self, fetch: Fetch) -> dict[str, str]:
        """Unpack what this machine lacks, and return the directory to import from for each folder.

        Raises:
            RuntimeEnvSetupError: an archive is lost, or the disk is full.
        """
        latest = {from_portable(each.folder): each for each in (*self._job, *self._upgrades)}
        return {folder: self._acquire(each, fetch) for folder, each in latest.items()}

    def _acquire(self, modules: ScriptModules, fetch: Fetch) -> str:
        path = self._path(modules)
        if path != from_portable(modules.folder) and path not in self._locks:
            try:
                self._locks[path] = file_cache.acquire(path, lambda: [fetch(modules.code_id)])
            except (OSError, ZrayError) as error:
                raise RuntimeEnvSetupError(
                    f"the modules in {modules.folder} could not be fetched to this node: {error}",
                    option="send_modules",
                ) from None
        return path

    def mount(self, fetch: Fetch) -> bool:
        """Bring the import system up to date. Return whether it now finds other files."""
        if self._is_current:
            return False
        paths = {folder: folder for folder in self._mounted} | self.fetch(fetch)
        self._is_current = True
        if not self._mounted and all(folder == path for folder, path in paths.items()):
            return False
        from . import module_overlay

        for folder, path in paths.items():
            module_overlay.mount(folder, path)
        sys_path.record_initial()  # The copies' paths mean nothing to other workers.
        has_changed, self._mounted = paths != self._mounted, paths
        return has_changed
