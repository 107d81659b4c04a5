"""Packs the directories and modules of a runtime_env into zip files, and unpacks them.

Packing is reproducible: the same contents give the same bytes, so an archive is identified by its
hash. Only regular files are read, and unpacking never writes outside the target directory.
"""

import codecs
import os
import re
import stat
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from typing import IO, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from zray.errors import RuntimeEnvSetupError
from zray.protocol import knobs
from zray.protocol.limits import ENVIRONMENT_FILES_BYTES_MAX

from .gitignore import IgnorePatterns

_ALWAYS_EXCLUDED = (".git", ".venv", "venv", "__pycache__")
_SKIP_GITIGNORE_VARIABLE = "RAY_RUNTIME_ENV_IGNORE_GITIGNORE"
"""Ray's variable: if it is 1, .gitignore files are not applied."""
_EPOCH = (1980, 1, 1, 0, 0, 0)
"""The earliest time that a zip file can store. Real modification times would change the hash."""
_COPY_BYTES = knobs.tunes(1 << 20)
"""The size of one read."""
_QUOTED = b"percent-encoded name"
"""The comment of a zip entry whose name is not ASCII. File names are bytes; zip names are text."""


class ArchiveEntry(NamedTuple):
    """A file or an empty directory to be packed."""

    name: str
    """The path inside the archive. A directory's path ends with "/"."""
    path: str
    mode: int
    nbytes: int
    changed_ns: int


class _Patterns(NamedTuple):
    """The patterns of one ignore file, or of `excludes`."""

    source: str
    """".gitignore", ".rayignore" or "excludes"."""
    directory: str
    """The patterns' directory. It ends with "/"."""
    ignored: IgnorePatterns


class IgnoreRules(NamedTuple):
    """The patterns that apply in a directory, outermost first."""

    patterns: tuple[_Patterns, ...]

    @classmethod
    def of(
        cls, directory: str, excludes: Iterable[str], *, has_defaults: bool = True
    ) -> IgnoreRules:
        """Return the default patterns and `excludes`, which are relative to `directory`."""
        defaults = _ALWAYS_EXCLUDED if has_defaults else ()
        lines = (*defaults, *(re.sub(r"^(!?)\./", r"\1", each) for each in excludes))
        return cls((_Patterns("excludes", os.path.join(directory, ""), IgnorePatterns(lines)),))

    def inside(self, directory: str) -> IgnoreRules:
        """Return these rules with those of a directory's ignore files."""
        patterns, directory = self.patterns, os.path.join(directory, "")
        skips_git = os.environ.get(_SKIP_GITIGNORE_VARIABLE) == "1"
        for source in [".rayignore"] if skips_git else [".rayignore", ".gitignore"]:
            if os.path.isfile(directory + source):
                with open(directory + source, "rb") as file:
                    lines = file.read().removeprefix(codecs.BOM_UTF8).split(b"\n")
                patterns += (_Patterns(source, directory, IgnorePatterns(map(os.fsdecode, lines))),)
        return IgnoreRules(patterns)

    def without_git(self) -> IgnoreRules:
        return IgnoreRules(tuple(each for each in self.patterns if each.source != ".gitignore"))

    def ignores(self, path: str, *, is_directory: bool) -> bool:
        """Return whether any source excludes a path. Within a source the innermost file decides."""
        by_source: dict[str, bool] = {}
        for each in self.patterns:
            is_match = each.ignored.match(path[len(each.directory) :], is_directory=is_directory)
            if is_match is not None:
                by_source[each.source] = is_match
        return any(by_source.values())


def list_entries(
    path: str, *, excludes: Iterable[str] = (), inside: str = ""
) -> list[ArchiveEntry]:
    """Return the entries for a directory or a single file, sorted by name.

    Args:
        path: the directory or file. Symbolic links are followed.
        excludes: gitignore patterns for this directory. A file is left out if these patterns, the
            .gitignore files or the .rayignore files exclude it.
        inside: the name of a top-level directory in which to put all entries.

    Raises RuntimeEnvSetupError if the files cannot be read or exceed the size limit.
    """
    prefix = f"{inside}/" if inside else ""
    try:
        if os.path.isdir(path):
            rules = IgnoreRules.of(path, excludes)
            entries = sorted(_walk(path, prefix, "", rules, (os.path.realpath(path),)))
        else:
            entries = [_file_entry(prefix + os.path.basename(path), path, os.stat(path))]
    except OSError as error:
        failed_path = error.filename or path
        raise RuntimeEnvSetupError(
            f"{failed_path} can't be sent to workers: {error.strerror}", option="runtime_env"
        ) from None
    check_size(path, entries)
    return entries


def _walk(
    directory: str,
    prefix: str,
    relative_dir: str,
    ignored: IgnoreRules,
    ancestors: tuple[str, ...],
) -> Iterator[ArchiveEntry]:
    """Yield the entries below a directory.

    Args:
        prefix: the prefix of all entry names.
        relative_dir: the directory's path relative to the root: "" or ending with "/".
        ignored: the rules of the parent directories.
        ancestors: the real paths of this directory and its parents, to detect symlink cycles.
    """
    ignored = ignored.inside(directory)
    is_empty = True
    with os.scandir(directory) as entries:
        for entry in entries:
            relative_path = relative_dir + entry.name
            is_directory = entry.is_dir()
            if ignored.ignores(entry.path, is_directory=is_directory):
                continue
            if is_directory:
                real = os.path.realpath(entry.path)
                if real in ancestors:
                    continue
                is_empty = False
                yield from _walk(
                    entry.path, prefix, f"{relative_path}/", ignored, (*ancestors, real)
                )
            elif entry.is_file():
                is_empty = False
                yield _file_entry(prefix + relative_path, entry.path, entry.stat())
    if is_empty and prefix + relative_dir:
        yield ArchiveEntry(prefix + relative_dir, directory, 0o755, 0, 0)


def _file_entry(name: str, path: str, status: os.stat_result) -> ArchiveEntry:
    if not stat.S_ISREG(status.st_mode):
        raise OSError(0, "it is neither a file nor a directory", path)
    return ArchiveEntry(name, path, status.st_mode & 0o755, status.st_size, status.st_mtime_ns)


def check_size(path: str, contents: list[ArchiveEntry]) -> None:
    """Raise RuntimeEnvSetupError if the files of ``path`` exceed the size limit."""
    nbytes = sum(each.nbytes for each in contents)
    if nbytes > ENVIRONMENT_FILES_BYTES_MAX:
        knobs.reached("ENVIRONMENT_FILES_BYTES_MAX")
        largest = max(contents, key=lambda each: each.nbytes)
        raise RuntimeEnvSetupError(
            f"Package size of {path}: {nbytes >> 20} MiB, and the limit is"
            f" {ENVIRONMENT_FILES_BYTES_MAX >> 20}; the largest file is {largest.name}"
            f" ({largest.nbytes >> 20} MiB). Leave out large files with"
            ' runtime_env={"excludes": [...]}, and pass data with zray.put()',
            option="runtime_env",
        )


def pack(contents: Iterable[ArchiveEntry], file: IO[bytes]) -> None:
    """Write a zip file, uncompressed because compressing would take longer than sending."""
    with zipfile.ZipFile(file, "w") as archive:
        for content in contents:
            entry = _zip_entry(content.name, content.mode)
            if content.name.endswith("/"):
                archive.writestr(entry, b"")
                continue
            entry.file_size = content.nbytes
            with open(content.path, "rb") as source, archive.open(entry, "w") as target:
                while data := source.read(_COPY_BYTES):
                    target.write(data)


def pack_contents(files: Mapping[str, bytes], file: IO[bytes]) -> None:
    """Do as pack() does, for the contents of files by their names."""
    with zipfile.ZipFile(file, "w") as archive:
        for name in sorted(files):
            archive.writestr(_zip_entry(name, 0o644), files[name])


def _zip_entry(name: str, mode: int) -> zipfile.ZipInfo:
    entry = zipfile.ZipInfo(name, _EPOCH)
    if not name.isascii():
        entry = zipfile.ZipInfo(quote(os.fsencode(name)), _EPOCH)
        entry.comment = _QUOTED
    entry.external_attr = mode << 16
    return entry


def _entries(archive: zipfile.ZipFile) -> list[zipfile.ZipInfo]:
    """Return the entries of a newly opened archive, with the names that pack() was given."""
    entries = archive.infolist()
    for entry in entries:
        if entry.comment == _QUOTED:
            entry.filename = os.fsdecode(unquote_to_bytes(entry.filename))
    return entries


def validate(file: IO[bytes], path: str) -> None:
    """Raise RuntimeEnvSetupError if a zip file is corrupt, too large or unsafe to unpack."""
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
                f"{path} has a file {entry.filename!r}, which would be unpacked outside its"
                " directory",
                option="runtime_env",
            )
    check_size(path, [ArchiveEntry(each.filename, path, 0, each.file_size, 0) for each in entries])


def unpack(file: IO[bytes], directory: str) -> None:
    """Unpack a zip file into a new directory.

    Raises RuntimeEnvSetupError as validate() does, and OSError if the disk is full.
    """
    validate(file, "an archive")
    os.makedirs(directory)
    with zipfile.ZipFile(file) as archive:
        for entry in _entries(archive):
            # extract() creates no symbolic links, and nothing outside the directory.
            extracted = archive.extract(entry, directory)
            if entry.external_attr >> 16 & 0o100 and not entry.is_dir():
                os.chmod(extracted, 0o755)
