"""Keeps running processes on their own release if zray's files are replaced, as by pip.

A node copies zray's source into a zip file in memory, the *snapshot*, which other processes open
through /proc. The snapshot is unused while the files on disk are unchanged. After a change, it
supplies the lazy imports of the node, its workers and its drivers, and all imports of the
interpreters that they start. Without a snapshot, a lazy import from another release raises
ImportError.
"""

import os
import sys
import time
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, SourceFileLoader
from typing import TYPE_CHECKING

from zray.protocol.version import VERSION

if TYPE_CHECKING:
    from types import CodeType
    from zipfile import ZipFile

_ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
"""The directory that contains the package, or the snapshot if this process has started from it."""
_STARTED_AT = time.time()
_VERSION_FILE = "zray/protocol/version.py"


def _is_touched(path: str) -> bool:
    """Return whether a file may have changed since this process started. pip can't set a ctime."""
    try:
        return os.stat(path).st_ctime >= _STARTED_AT
    except OSError:
        return True


def _read(path: str) -> bytes | None:
    try:
        with open(path, "rb") as file:
            return file.read()
    except FileNotFoundError, NotADirectoryError:
        return None


def _source_files() -> Iterator[str]:
    for directory, children, names in os.walk(os.path.join(_ROOT, "zray"), followlinks=True):
        children[:] = [each for each in children if each != "__pycache__"]
        yield from (os.path.join(directory, name) for name in names if name.endswith(".py"))


def _is_any_touched() -> bool:
    return any(map(_is_touched, (os.path.join(_ROOT, _VERSION_FILE), *_source_files())))


def _has_other_release() -> bool:
    return f'"{VERSION}"'.encode() not in (_read(os.path.join(_ROOT, _VERSION_FILE)) or b"")


# -- the snapshot ----------------------------------------------------------------------------------


def inherited_snapshot() -> int | None:
    """Return the descriptor of the snapshot from which a node has restarted itself, or None."""
    directory, name = os.path.split(_ROOT)
    return int(name) if directory == f"/proc/{os.getpid()}/fd" else None


def write_snapshot(descriptor: int) -> None:
    """Fill an empty file with the source. Raise OSError if that has been replaced already."""
    from zipfile import ZipFile, ZipInfo

    if _is_any_touched() and _has_other_release():
        raise OSError(f"the files in {_ROOT} are no longer those of zray {VERSION}")
    with open(descriptor, "wb", closefd=False) as file, ZipFile(file, "w") as snapshot:
        snapshot.comment = os.fsencode(f"{VERSION} {_ROOT}")
        for path in _source_files():
            snapshot.writestr(ZipInfo(path[len(_ROOT) :].lstrip("/")), _read(path) or b"")


def _open(path: str) -> ZipFile | None:
    """Return a snapshot, or None if it is incomplete or its node has ended."""
    from zipfile import BadZipFile, ZipFile

    try:
        return ZipFile(path) if os.path.isfile(path) else None
    except OSError, BadZipFile:
        return None


def changed_files(snapshot_path: str) -> list[str]:
    """Return the files that differ from a snapshot, which may be that of another installation."""
    if (snapshot := _open(snapshot_path)) is None:
        return []
    with snapshot:
        root = os.fsdecode(snapshot.comment).partition(" ")[2]
        paths = {name: os.path.join(root, name) for name in snapshot.namelist()}
        return [path for name, path in paths.items() if _read(path) != snapshot.read(name)]


# -- lazy imports ----------------------------------------------------------------------------------


class _SnapshotLoader(SourceFileLoader):
    """Loads a module under its usual file name, and ignores the bytecode on disk."""

    source = b""

    def get_data(self, path: str) -> bytes:
        return self.source if path == self.path else super().get_data(path)

    def get_code(self, fullname: str) -> CodeType:
        return compile(self.source, self.path, "exec", dont_inherit=True)


class _Finder:
    """An entry of sys.meta_path that finds only those modules of zray whose files have changed."""

    snapshot_path = ""

    def find_spec(self, name: str, *_others: object) -> ModuleSpec | None:
        if not name.startswith("zray."):
            return None
        stem = name.replace(".", "/")
        files = (f"{stem}.py", f"{stem}/__init__.py")
        if not all(_is_touched(os.path.join(_ROOT, each)) for each in files):
            return None
        if (snapshot := _open(self.snapshot_path)) is not None:
            with snapshot:
                if snapshot.comment.startswith(f"{VERSION} ".encode()):
                    return _spec_in(snapshot, name, files)
        if _has_other_release():
            raise ImportError(f"{name} can't be imported: {replaced_text()}", name=name)
        return None


def _spec_in(snapshot: ZipFile, name: str, files: tuple[str, str]) -> ModuleSpec | None:
    from importlib.util import spec_from_file_location

    for file in set(files).intersection(snapshot.namelist()):
        loader = _SnapshotLoader(name, os.path.join(_ROOT, file))
        loader.source = snapshot.read(file)
        # The stub requires load_module(), which loaders no longer have.
        return spec_from_file_location(name, loader.path, loader=loader)  # type: ignore[arg-type]
    return None


_FINDER = _Finder()


def use_snapshot(path: str) -> None:
    """Import changed modules from a node's snapshot from now on. The path is "" if it has none."""
    _FINDER.snapshot_path = path
    if _FINDER not in sys.meta_path and not os.path.isfile(_ROOT):
        sys.meta_path.insert(0, _FINDER)


def snapshot_path() -> str:
    return _FINDER.snapshot_path


# -- new interpreters ------------------------------------------------------------------------------


def is_replaced() -> bool:
    """Return whether the files on disk differ from the snapshot, if there is one."""
    return _is_any_touched() and bool(changed_files(snapshot_path()))


def replaced_text() -> str:
    return (
        f"zray's files have been replaced since this process started with zray {VERSION}:"
        " restart the node and the program"
    )


def run_code(code: str) -> list[str]:
    """Return the arguments with which a new interpreter runs code on this process's release."""
    if is_replaced():
        path = snapshot_path()
        code = f"import sys; sys.path.insert(0, {path!r}); import zray; del sys.path[0]; {code}"
    return ["-P", "-c", code]


def run_module(module: str) -> list[str]:
    """Do as run_code() does, for a module of zray."""
    if not is_replaced():
        return ["-P", "-m", module]
    return run_code(f"import runpy; runpy.run_module({module!r}, run_name='__main__')")
