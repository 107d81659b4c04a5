"""Rewrites pip requirements so that they mean the same on every node.

Requirements reads requirements files by pip's rules. It inlines `-r` files, collects `-c` files,
and renames local wheels, projects and `--find-links` directories to paths that each node creates
inside the virtual environment (actors/runtime_env/pip_environments.py).
"""

import codecs
import hashlib
import os
import re
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from zray.errors import RuntimeEnvSetupError

from . import archives
from .text_files import decode_text

ROOT_URL = "file:///ZRAY-ENVIRONMENT"
"""Stands for the URL of the virtual environment, which only the node knows."""
_ARCHIVES = (".whl", ".zip", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz")
_COMMENT = re.compile(r"(^|\s)#.*")
_CONTINUATION = re.compile(r"(?m)^([ \t]*#.*\n)|\\\n")
_LONG = "--(?:requirement|constraint|find-links|editable)"
_OPTION = re.compile(rf"""(?<!\S)(?:(-[rcfe])\s*|({_LONG})[\s=]+)("[^"]*"|'[^']*'|.+?(?=\s+-|$))""")
_ARGUMENT = re.compile(rf"(?:(-[rcfe])|({_LONG})(?:=|$))(.*)")
_LOCATION = re.compile(
    r"(?P<name>[\w.-]+\s*(?:\[[^\]]*\])?\s*@\s*)?"
    r"(?P<location>file:[^\s#\[;]*|.+?(?=(?:\[[^\]]*\])?(?:\s*;|\s+--|$)))"
)


class LocalPath(NamedTuple):
    """A wheel, source archive, project or `--find-links` directory on the submitter's machine."""

    path: str
    is_links: bool
    excludes: Sequence[str]

    def contents(self) -> list[archives.ArchiveEntry]:
        """Return the files that a node needs. Raises RuntimeEnvSetupError if they can't be sent."""
        if not (self.is_links and os.path.isdir(self.path)):
            return archives.list_entries(self.path, excludes=self.excludes)
        # Ignore rules do not apply: most projects keep their wheels out of git.
        paths = sorted(path for path in Path(self.path).iterdir() if path.name.endswith(_ARCHIVES))
        contents = [each for path in paths for each in archives.list_entries(str(path))]
        archives.check_size(self.path, contents)
        return contents

    def fingerprint(self) -> str:
        """Return a hash of the names, sizes and modification times of those files."""
        return hashlib.blake2b(ascii(self.contents()).encode(), digest_size=16).hexdigest()


class Requirements:
    """Rewrites the requirements of one runtime_env, and collects the files that they refer to.

    Args:
        excludes: patterns for files of local projects that are not sent.

    All methods raise RuntimeEnvSetupError if a requirements file can't be read.
    """

    def __init__(self, excludes: Sequence[str] = ()) -> None:
        self.included: dict[str, list[str]] = {}
        """The lines of each included file, by its new name."""
        self.local: dict[str, LocalPath] = {}
        """Each local path, by its new name."""
        self._excludes = excludes
        self._file_stack: list[str] = []

    def rewrite_file(self, path: str, *, inline: bool = True) -> list[str]:
        absolute = os.path.abspath(os.path.expanduser(path))
        try:
            if absolute in self._file_stack:
                raise ValueError("it includes itself")
            text = _decode(Path(absolute).read_bytes())
            self._file_stack.append(absolute)
            lines = self.rewrite_lines(text.splitlines(), inline=inline)
        except RuntimeEnvSetupError:
            raise
        except (OSError, ValueError, LookupError) as error:
            raise RuntimeEnvSetupError(
                f"runtime_env: the requirements of {path} can't be read: {error}",
                option="runtime_env",
            ) from None
        self._file_stack.pop()
        return lines

    def rewrite_lines(self, lines: Iterable[str], *, inline: bool = True) -> list[str]:
        """Return rewritten lines. With ``inline``, the lines of a `-r` file replace that option."""
        rewritten: list[str] = []
        for raw in _CONTINUATION.sub(r"\1", "\n".join([*lines, ""])).split("\n"):
            line = _COMMENT.sub("", raw).strip()
            option = _OPTION.fullmatch(line)
            if inline and option and _letter(option) == "r" and not _is_remote(_value(option)):
                rewritten += self.rewrite_file(self._included_path(_value(option)))
            elif line.startswith("-"):
                rewritten.append(_OPTION.sub(self._option, line))
            elif line:
                rewritten.append(self._requirement(line))
        return rewritten

    def rewrite_arguments(self, arguments: Iterable[str]) -> list[str]:
        """Return rewritten command-line arguments of the installer."""
        rewritten: list[str] = []
        remaining = iter(arguments)
        for argument in remaining:
            if option := _ARGUMENT.fullmatch(argument):
                letter, value = _letter(option), option[3] or next(remaining, "")
                rewritten += [f"-{letter}", self._new_value(letter, value)]
            else:
                rewritten.append(argument)
        return rewritten

    def _option(self, option: re.Match[str]) -> str:
        letter, value = _letter(option), _value(option)
        renamed = self._new_value(letter, value)
        return option[0] if renamed == value else f"-{letter} {renamed}"

    def _new_value(self, letter: str, value: str) -> str:
        if not value or _is_remote(value):
            return value
        if letter == "e":
            return self._requirement(value, is_editable=True)
        if letter == "f":
            # pip looks beside the requirements file first.
            path = _existing(value, [self._current_directory(), ""])
            return value if path is None else self._links(path)
        if os.path.isabs(value) and not os.path.exists(value):
            return value  # The nodes may have this file.
        # A `-r` inside a constraints file adds requirements, so it has to stay an option.
        lines = self.rewrite_file(self._included_path(value), inline=False)
        name = f"included-{len(self.included)}.txt"
        self.included[name] = lines
        return name

    def _links(self, path: str) -> str:
        if os.path.isdir(path) or path.endswith(_ARCHIVES):
            return f"./{self._rename(path, is_links=True)}"
        return Path(path).as_uri()  # An HTML page, whose links are relative to its own location.

    def _requirement(self, line: str, *, is_editable: bool = False) -> str:
        match = _LOCATION.match(line)
        if match is None:
            return line
        location = match["location"]
        is_url = location.startswith("file:")
        looks_local = os.sep in location or location.startswith(".") or location.endswith(_ARCHIVES)
        # pip resolves these against the current directory; the file's directory is a fallback.
        path = _existing(location, ["", self._current_directory()])
        if path is None or not (is_editable or is_url or looks_local):
            return line
        root = ROOT_URL if is_url or match["name"] else "."
        return f"{match['name'] or ''}{root}/{self._rename(path)}{line[match.end() :]}"

    def _rename(self, path: str, *, is_links: bool = False) -> str:
        # pip reads a wheel's name and version from its file name.
        base = re.sub(r"[^\w.+!-]", "_", os.path.basename(path), flags=re.ASCII)
        name = f"local/{len(self.local)}/{base}"
        self.local[name] = LocalPath(path, is_links, self._excludes)
        return name

    def _included_path(self, value: str) -> str:
        return os.path.join(self._current_directory(), _path_of(value))

    def _current_directory(self) -> str:
        return os.path.dirname(self._file_stack[-1]) if self._file_stack else ""


def _letter(option: re.Match[str]) -> str:
    """Return the letter of an option's short form."""
    return (option[1] or option[2]).lstrip("-")[0]


def _value(option: re.Match[str]) -> str:
    try:
        return " ".join(shlex.split(option[3]))
    except ValueError:  # An unbalanced quote, which the installer reports.
        return option[3]


def _is_remote(location: str) -> bool:
    return "://" in _path_of(location)


def _path_of(location: str) -> str:
    location = re.sub(r"\$\{([A-Z0-9_]+)\}", lambda name: os.getenv(name[1]) or name[0], location)
    if location.startswith("file:"):
        return unquote(urlsplit(location).path)
    return os.path.expanduser(location)


def _existing(location: str, directories: Iterable[str]) -> str | None:
    paths = (
        os.path.abspath(os.path.join(directory, _path_of(location))) for directory in directories
    )
    return next(filter(os.path.exists, paths), None)


def _decode(data: bytes) -> str:
    """Decode as pip does: by the byte order mark, by a `# coding:` line, or as UTF-8."""
    if data.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return data.decode("utf-32")
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return data.decode("utf-16")
    declared = re.match(rb"(?:.*\n)??#.*?coding[:=]\s*([-\w.]+)", data)
    return data.decode(declared[1].decode()) if declared else decode_text(data)
