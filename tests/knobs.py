"""Shrinks zray's limits in this process and in all that it starts, and checks their marks.

zray/protocol/knobs.py describes the declarations. A limit's name is that of its constant, after
its module without `zray.`; a limit of zray/protocol/limits.py has no module.

    @pytest.mark.reaches("actors.values._SEEN_MAX", 2)               # with the value 2
    @pytest.mark.reaches("CALLS_MAX")                               # with the real value

Such a test fails unless some process reaches the limit's mark. A node that was started before the
test is neither changed nor heard. `--limits SEED` runs any tests with a seeded choice of tiny
limits, `--limits all` with all of them, and `--marks` prints the limits that each test reaches.
`python -m tests.knobs` lists all limits.
"""

import ast
import importlib
import os
import random
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache

import pytest

from tests.house.sources import PACKAGES, Source, python_files

KINDS = ("waits", "raises", "rebuilds", "counts", "tunes")
SHARED_MODULE = "zray.protocol.limits"
MEMOIZED = "protocol.knobs.MEMOIZED"
"""The size of every lru_cache. It changes only in processes that start afterwards."""
_DECLARATION = re.compile(rf"^(\w+) = knobs\.({'|'.join(KINDS)})\((?:.+\)|\n(?s:.*?)^\))", re.M)


@dataclass(frozen=True)
class Limit:
    """One declared limit."""

    module: str
    constant: str
    kind: str
    tiny: float | None

    @property
    def name(self) -> str:
        return name_of(self.module, self.constant)


def name_of(module: str, constant: str) -> str:
    return constant if module == SHARED_MODULE else f"{module.removeprefix('zray.')}.{constant}"


def _declared_in(source: Source) -> Iterator[Limit]:
    # Parsing all modules would cost each pytest process seconds.
    for found in _DECLARATION.finditer(source.text):
        call = ast.parse(found[0]).body[0].value
        tiny = next((eval(ast.unparse(each.value), {}) for each in call.keywords), None)
        yield Limit(source.module, found[1], found[2], tiny)


@cache
def limits() -> dict[str, Limit]:
    """Return all declared limits by name."""
    return {each.name: each for source in python_files(*PACKAGES) for each in _declared_in(source)}


@cache
def _imports_of(module: str) -> dict[str, str]:
    source = next(each for each in python_files(*PACKAGES) if each.module == module)
    return {
        alias.name: source.imported_module(node)
        for node in source.nodes
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }


def resolve(module: str, constant: str) -> str | None:
    """Return the name of the limit that ``module`` declares or imports as ``constant``."""
    if name_of(module, constant) in limits():
        return name_of(module, constant)
    origin = _imports_of(module).get(constant, "")
    return resolve(origin, constant) if origin.startswith("zray.") else None


def tiny_choice(seed: int | str) -> dict[str, float]:
    """Return the tiny values of about half of the limits, or of all for the seed "all".

    The choice for one limit does not depend on the others, so a new limit changes no old seed.
    """
    tiny = {name: each.tiny for name, each in limits().items() if each.tiny is not None}
    return {
        name: value
        for name, value in (tiny | {MEMOIZED: 1}).items()
        if seed == "all" or random.Random(f"{seed} {name}").random() < 0.5
    }


def _rebind(values: Mapping[str, float]) -> None:
    """Give each limit its value in the module that declares it, and in those that import it."""
    constants = {limits()[name].constant for name in values}
    for module_name, module in list(sys.modules.items()):
        if not module_name.startswith("zray.") or module.__name__ != module_name:
            continue
        for constant in constants & vars(module).keys():
            name = resolve(module_name, constant)
            if name in values:
                setattr(module, constant, values[name])


@contextmanager
def shrunk(values: Mapping[str, float]) -> Iterator[None]:
    """Replace the named limits, in this process and in the processes that it starts."""
    from zray.protocol import knobs

    chosen = [limits()[name] for name in values if name != MEMOIZED]
    before = {
        each.name: getattr(importlib.import_module(each.module), each.constant) for each in chosen
    }
    items = [os.environ.get(knobs.VALUES_VARIABLE, "")]
    items += [f"{each.module}.{each.constant}={values[each.name]}" for each in chosen]
    if MEMOIZED in values:
        items.append(f"{knobs.MEMOIZED}={values[MEMOIZED]}")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(knobs.VALUES_VARIABLE, ",".join(filter(None, items)))
        _rebind({name: values[name] for name in before})
        try:
            yield
        finally:
            _rebind(before)


class Marks:
    """Collects the marks that this process, and those that it starts from now on, reach."""

    def __init__(self, path: str) -> None:
        from zray.protocol import knobs

        self._path = path
        self._counts = knobs.marks
        self._before = dict(knobs.marks)
        self._offset = os.path.getsize(path)

    def reached(self) -> set[str]:
        """Return the names of the limits that have been reached since this object was made."""
        marks = {mark for mark, n in dict(self._counts).items() if n != self._before.get(mark)}
        with open(self._path, encoding="ascii") as file:
            file.seek(self._offset)
            marks.update(tuple(line.split()) for line in file)
        return {resolve(module, constant) for module, constant in marks}


@contextmanager
def marks_file() -> Iterator[str]:
    """Yield the file to which new processes report their marks."""
    from zray.protocol import knobs

    if knobs.MARKS_VARIABLE in os.environ:
        yield os.environ[knobs.MARKS_VARIABLE]
        return
    with tempfile.NamedTemporaryFile(prefix="marks") as file, pytest.MonkeyPatch.context() as patch:
        patch.setenv(knobs.MARKS_VARIABLE, file.name)
        yield file.name


if __name__ == "__main__":
    for limit in limits().values():
        value = getattr(importlib.import_module(limit.module), limit.constant)
        print(f"{limit.kind:8} {value:>14,} {limit.name}")
