"""Packs a snapshot of the user's modules.

It has those that the driver has imported, the rest of their packages, and the Python files below
the script's folder. The archive has each file under its absolute path, and a ModuleManifest.
"""

import contextlib
import io
import json
import os
import re
import sys
from collections.abc import Callable, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from zray.errors import RuntimeEnvSetupError
from zray.host import archives, script_folder
from zray.host.paths import file_checksum, folder_identity, to_portable
from zray.protocol import knobs
from zray.protocol.code_ids import code_hash
from zray.protocol.limits import SCRIPT_MODULES_BYTES_MAX, SCRIPT_MODULES_FILES_MAX
from zray.protocol.runtime_env import MANIFEST, SNAPSHOT_ROOT, ModuleManifest

from .own_modules import own_modules

_PROBES_FILES = re.compile(rb"\b(r?glob|iterdir|listdir|scandir|walk|exists|is_?file|is_?dir)\(")
"""With these functions, a module misses its data files without an exception."""
_DATA_ENTRIES = 200
"""The entries of such a module's directory among which it looks for a sample of its data files."""


class Snapshot:
    """The user's modules at one moment.

    Args:
        runtime_env: the job's, for its `excludes` and `working_dir`.
        texts: by path, the sources that replace those in the files.
        warn: shows a warning.

    Raises:
        RuntimeEnvSetupError: a file cannot be read.
    """

    def __init__(
        self,
        runtime_env: Mapping[str, Any],
        texts: Mapping[str, bytes],
        warn: Callable[[str], None],
    ) -> None:
        self.folder = script_folder.find() or ""
        self.modules = own_modules(self.folder)
        """The file of each imported module."""
        self.texts: dict[str, bytes] = {}
        self._manifest = ModuleManifest({}, {}, {}, {})
        self.data = b""
        """The archive, or b"" if the script has no modules."""
        try:
            self._collect(runtime_env, texts, warn)
        except OSError as error:
            raise RuntimeEnvSetupError(
                f"{error.filename} can't be sent to workers: {error.strerror}. Name it in a"
                " .rayignore, or pass send_modules=False to zray.init()",
                option="send_modules",
            ) from None
        script = os.path.realpath(getattr(sys.modules["__main__"], "__file__", None) or "")
        files = {*self.texts, *self._manifest.omitted, *self.modules.values()}
        if files - {script}:  # The script's own code is pickled by value.
            self.data = self._pack()

    @property
    def record(self) -> tuple[str, str, str]:
        """The folder, the identity and the digest for a ScriptModules."""
        digest = code_hash(self.data).hex()
        identity = folder_identity(self.folder or os.sep)
        return to_portable(self.folder), identity, digest if self.data else ""

    def lacks_modules(self) -> bool:
        """Return whether the driver has since imported a module that another snapshot would add."""
        files = {*own_modules(self.folder).values()}
        return bool(files - self.texts.keys() - {*self.modules.values()})

    def _collect(
        self,
        runtime_env: Mapping[str, Any],
        texts: Mapping[str, bytes],
        warn: Callable[[str], None],
    ) -> None:
        working_dir = runtime_env.get("working_dir", "")
        working_dir = working_dir and os.path.realpath(os.path.expanduser(working_dir))
        excludes, manifest = runtime_env.get("excludes", ()), self._manifest
        found = script_folder.list_sources(
            self.folder, self.modules, excludes=excludes, working_dir=working_dir
        )
        manifest.omitted.update(found.omitted)
        beyond, nbytes = list[str](), 0
        for path, size in found.files.items():
            if nbytes + size > SCRIPT_MODULES_BYTES_MAX:
                knobs.reached("SCRIPT_MODULES_BYTES_MAX")
                beyond.append(path)
            elif len(self.texts) >= SCRIPT_MODULES_FILES_MAX:
                knobs.reached("SCRIPT_MODULES_FILES_MAX")
                beyond.append(path)
            else:
                nbytes += size
                with contextlib.suppress(FileNotFoundError):  # An editor is replacing it.
                    self.texts[path] = texts[path] if path in texts else Path(path).read_bytes()
        limit = (
            f"the limit of {SCRIPT_MODULES_BYTES_MAX >> 20} MiB or {SCRIPT_MODULES_FILES_MAX} files"
        )
        manifest.omitted.update(dict.fromkeys(beyond, f"the program's modules exceed {limit}"))
        if beyond:
            warn(
                f"the program's Python files exceed {limit}, so workers do not get {len(beyond)} of"
                f" them, such as {beyond[0]}. Leave out others with a .rayignore, or pass"
                " send_modules=False to zray.init()"
            )
        for path in found.partly_read:
            warn(
                f"{path} has too many entries to search, so workers may not get all its Python"
                " files. Import the modules that tasks need, or name the folder in a .rayignore"
            )
        for name, path in self.modules.items():
            if path in self.texts:
                manifest.modules[name] = path
            elif not path.endswith(".py"):
                manifest.binaries[name] = file_checksum(path)
            elif path in found.omitted:
                warn(
                    f"workers do not get the module {name}, because {found.omitted[path]}. Each"
                    f" machine imports its own {path}, if it has one"
                )
        for path, text in self.texts.items():
            if (b"__file__" in text or b"resources" in text) and _PROBES_FILES.search(text):
                manifest.data_files[path] = _data_files(os.path.dirname(path), text)

    def _pack(self) -> bytes:
        files = {SNAPSHOT_ROOT + path: text for path, text in self.texts.items()}
        files[MANIFEST] = json.dumps(self._manifest._asdict(), sort_keys=True).encode()
        file = io.BytesIO()
        archives.pack_contents(files, file)
        return file.getvalue()


def _data_files(directory: str, text: bytes) -> list[str]:
    """Return the entries beside a module whose name or extension ends a string in its source."""

    def is_named(word: str) -> bool:
        return bool(word) and bool(re.search(re.escape(os.fsencode(word)) + rb"[\"'/]", text))

    with os.scandir(directory) as entries:
        names = sorted(each.name for each in islice(entries, _DATA_ENTRIES))
    data = (each for each in names if each != "__pycache__")
    return [each for each in data if is_named(each) or is_named(os.path.splitext(each)[1])]
