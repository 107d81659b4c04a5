"""Folders and modules as one file that travels, and folders again.

What    contents_of() lists what is to go, without what the folder's owner ignores; pack() makes a
        zip file of it, the same bytes for the same contents, so that its hash names it. unpack()
        makes the folder anew.
Never   writes outside the folder that it is given, or opens what is no file.
"""

from __future__ import annotations

import codecs
import os
import re
import stat
import zipfile
from collections.abc import Iterable, Iterator
from typing import IO, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from zray.errors import RuntimeEnvSetupError
from zray.protocol.limits import ENVIRONMENT_FILES_BYTES_MAX

from .gitignore import Ignored

_NEVER_SENT = (".git", ".venv", "venv", "__pycache__")
_KEEPS_ALL = "RAY_RUNTIME_ENV_IGNORE_GITIGNORE"
"""Ray's variable: 1 sends also what a .gitignore names."""
_EPOCH = (1980, 1, 1, 0, 0, 0)
"""The first moment a zip file knows. When files were written would change their hash."""
_COPY_BYTES = 1 << 20
_QUOTED = b"percent-encoded name"
"""Comment of a zip entry whose name is not ASCII. File names are bytes; zip names are text."""


class Content(NamedTuple):
    """A file, or an empty folder, that is to go."""

    name: str
    """Where it will be, below the new folder; one of a folder ends with "/"."""
    path: str
    mode: int
    nbytes: int
    changed_ns: int


class _Patterns(NamedTuple):
    """The patterns of one ignore file, or of `excludes`."""

    source: str
    """".gitignore", ".rayignore" or "excludes"."""
    place: str
    """Of their directory, below the first one: "" or ending with "/"."""
    ignored: Ignored


def contents_of(path: str, *, excludes: Iterable[str] = (), inside: str = "") -> list[Content]:
    """Return what is in a folder, or the one file, in the order of names.

    Args:
        path: of the folder or file. Links are followed.
        excludes: patterns as in a .gitignore, for this folder. A file is left out if these,
            the .gitignore files or the .rayignore files exclude it.
        inside: name of a folder that all of it is to be in.

    Raises RuntimeEnvSetupError where it can't be read, or is over the limit.
    """
    start = f"{inside}/" if inside else ""
    try:
        if os.path.isdir(path):
            given = (re.sub(r"^(!?)\./", r"\1", each) for each in excludes)
            own = _Patterns("excludes", "", Ignored((*_NEVER_SENT, *given)))
            found = sorted(_below(path, start, "", [own], (os.path.realpath(path),)))
        else:
            found = [_content(start + os.path.basename(path), path, os.stat(path))]
    except OSError as error:
        at = error.filename or path
        raise RuntimeEnvSetupError(
            f"{at} can't be sent to workers: {error.strerror}", option="runtime_env"
        ) from None
    check_size(path, found)
    return found


def _below(
    folder: str, start: str, place: str, ignored: list[_Patterns], above: tuple[str, ...]
) -> Iterator[Content]:
    """Yield what is in a folder.

    Args:
        folder: its path.
        start: what all names begin with.
        place: of the folder, below the first one: "" or ending with "/".
        ignored: the patterns that apply, outermost first.
        above: real paths of this folder and those around it: a link back would have no end.
    """
    ignored = [*ignored, *_ignore_files(folder, place)]
    is_empty = True
    with os.scandir(folder) as entries:
        for entry in entries:
            at = place + entry.name
            is_folder = entry.is_dir()
            if _is_ignored(at, ignored, is_folder=is_folder):
                continue
            if is_folder:
                real = os.path.realpath(entry.path)
                if real in above:
                    continue
                is_empty = False
                yield from _below(entry.path, start, f"{at}/", ignored, (*above, real))
            elif entry.is_file():
                is_empty = False
                yield _content(start + at, entry.path, entry.stat())
    if is_empty and start + place:
        yield Content(start + place, folder, 0o755, 0, 0)


def _ignore_files(folder: str, place: str) -> Iterator[_Patterns]:
    sources = [".rayignore"] if os.environ.get(_KEEPS_ALL) == "1" else [".rayignore", ".gitignore"]
    for source in sources:
        if os.path.isfile(path := os.path.join(folder, source)):
            with open(path, "rb") as file:
                lines = file.read().removeprefix(codecs.BOM_UTF8).split(b"\n")
            yield _Patterns(source, place, Ignored(map(os.fsdecode, lines)))


def _is_ignored(at: str, ignored: list[_Patterns], *, is_folder: bool) -> bool:
    """Return whether any source excludes a path. Within one source the innermost file decides."""
    verdicts: dict[str, bool] = {}
    for patterns in ignored:
        verdict = patterns.ignored.verdict(at[len(patterns.place) :], is_folder=is_folder)
        if verdict is not None:
            verdicts[patterns.source] = verdict
    return any(verdicts.values())


def _content(name: str, path: str, found: os.stat_result) -> Content:
    if not stat.S_ISREG(found.st_mode):
        raise OSError(0, "it is neither a file nor a folder", path)
    return Content(name, path, found.st_mode & 0o755, found.st_size, found.st_mtime_ns)


def check_size(path: str, contents: list[Content]) -> None:
    """Raise RuntimeEnvSetupError if the files of ``path`` exceed the size limit."""
    nbytes = sum(each.nbytes for each in contents)
    if nbytes > ENVIRONMENT_FILES_BYTES_MAX:
        largest = max(contents, key=lambda each: each.nbytes)
        raise RuntimeEnvSetupError(
            f"Package size of {path}: {nbytes >> 20} MiB, and the limit is"
            f" {ENVIRONMENT_FILES_BYTES_MAX >> 20}; the largest file is {largest.name}"
            f" ({largest.nbytes >> 20} MiB). Leave out large files with"
            ' runtime_env={"excludes": [...]}, and pass data with zray.put()',
            option="runtime_env",
        )


def pack(contents: Iterable[Content], file: IO[bytes]) -> None:
    """Write a zip file. It is not compressed: that would take longer than to send it."""
    with zipfile.ZipFile(file, "w") as archive:
        for content in contents:
            entry = zipfile.ZipInfo(content.name, _EPOCH)
            if not content.name.isascii():
                entry = zipfile.ZipInfo(quote(os.fsencode(content.name)), _EPOCH)
                entry.comment = _QUOTED
            entry.external_attr = content.mode << 16
            if content.name.endswith("/"):
                archive.writestr(entry, b"")
                continue
            entry.file_size = content.nbytes
            with open(content.path, "rb") as source, archive.open(entry, "w") as target:
                while data := source.read(_COPY_BYTES):
                    target.write(data)


def _entries(archive: zipfile.ZipFile) -> list[zipfile.ZipInfo]:
    """Return the entries of a newly opened archive, with the names that pack() was given."""
    entries = archive.infolist()
    for entry in entries:
        if entry.comment == _QUOTED:
            entry.filename = os.fsdecode(unquote_to_bytes(entry.filename))
    return entries


def check(file: IO[bytes], path: str) -> None:
    """Raise RuntimeEnvSetupError where a zip file can't be unpacked, or would do harm."""
    try:
        with zipfile.ZipFile(file) as archive:
            entries = _entries(archive)
    except (zipfile.BadZipFile, OSError) as error:
        raise RuntimeEnvSetupError(
            f"{path} can't be read as a zip file: {error}", option="runtime_env"
        ) from None
    for entry in entries:
        if entry.filename.startswith("/") or ".." in entry.filename.split("/"):
            raise RuntimeEnvSetupError(
                f"{path} has a file {entry.filename!r}, which would lie outside its folder",
                option="runtime_env",
            )
    check_size(path, [Content(each.filename, path, 0, each.file_size, 0) for each in entries])


def unpack(file: IO[bytes], folder: str) -> None:
    """Make a new folder of a zip file.

    Raises RuntimeEnvSetupError as check() does, and OSError where there is no room.
    """
    check(file, "an archive")
    os.makedirs(folder)
    with zipfile.ZipFile(file) as archive:
        for entry in _entries(archive):
            # It makes files and folders only, also of links, and none above the folder.
            made = archive.extract(entry, folder)
            if entry.external_attr >> 16 & 0o100 and not entry.is_dir():
                os.chmod(made, 0o755)
