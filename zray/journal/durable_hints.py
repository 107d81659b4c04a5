"""The file zray.hints of a `durable=` directory, which tells its actors what to wait for.

A resumed actor may look up a name before its program has created that actor again
(zray/actor/lookup.py). It can find the stored state only if it knows the program's other
directories, and it must not wait for an actor that it creates itself.

Format 1 has one JSON list on each line: [1, kind, value]. Writers only append, and begin with a
line break, so a torn line spoils no other. Readers skip torn lines and those of later formats.
"""

import contextlib
import json
import os
from collections.abc import Iterator
from typing import Any

from zray.host.fsync import sync_directory, write_atomically
from zray.protocol.specs import DurableSpec, location_of

from .durable_directory import is_visible

HINTS_FILE, FORMAT = "zray.hints", 1
LINK, ON_DEMAND = "link", "on demand"
"""The kinds of hints. A link has the relative path and the token of another directory. The other
kind has the name of an actor that a method has created after a failed lookup."""


def _line(kind: str, value: Any) -> bytes:
    return json.dumps([FORMAT, kind, value]).encode()


def _lines(directory: str) -> list[bytes]:
    try:
        with open(os.path.join(directory, HINTS_FILE), "rb") as file:
            return file.read().splitlines()
    except FileNotFoundError:
        return []


def has(directory: str, kind: str, value: Any) -> bool:
    return _line(kind, value) in _lines(directory)


def add(directory: str, kind: str, value: Any) -> None:
    """Append and sync a hint, unless the file has it. Raises OSError."""
    if has(directory, kind, value):
        return
    path = os.path.join(directory, HINTS_FILE)
    with open(path, "ab", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(b"\n" + _line(kind, value))
        file.flush()
        os.fsync(file.fileno())
    sync_directory(directory)


def copy(source: str, target: str) -> None:
    if lines := _lines(source):
        write_atomically(os.path.join(target, HINTS_FILE), b"\n".join(lines), sync=True)


def link(first: DurableSpec, second: DurableSpec) -> None:
    """Let the directories of two actors name each other, even after their parent has moved."""
    for own, other in ((first, second), (second, first)):
        path = os.path.relpath(os.path.realpath(other.directory), os.path.realpath(own.directory))
        add(own.directory, LINK, [path, other.token])


def _links(directory: str) -> Iterator[tuple[str, str]]:
    real = os.path.realpath(directory)
    for line in _lines(directory):
        with contextlib.suppress(ValueError):
            match json.loads(line):
                case [version, kind, [str(path), str(token)]] if (version, kind) == (FORMAT, LINK):
                    yield os.path.normpath(os.path.join(real, path)), token
                case _:
                    pass


def linked(start: DurableSpec) -> Iterator[DurableSpec]:
    """Yield a spec for its own directory, and for each that links lead to (breadth-first)."""
    found, tokens = [start], {start.token}
    for spec in found:
        yield spec
        for path, token in _links(spec.directory):
            other = start._replace(location=location_of(path), token=token)
            if token not in tokens and is_visible(other):
                tokens.add(token)
                found.append(other)
