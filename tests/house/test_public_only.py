"""The end-to-end tests use only zray's public interface, so a redesign leaves them unchanged.

The check reads source text, which includes programs inside strings. A test that needs internals
belongs in tests/whitebox. Shared observations without a public equivalent belong in
tests/probes.py.
"""

import ast
import re
from collections.abc import Iterator
from functools import cache

import pytest

from tests.house.sources import PACKAGES, Source, python_files, report
from tests.house.test_documented_names import MODULES, public_names

END_TO_END = ("tests.cluster", "tests.multinode", "tests.chaos", "tests.compat", "tests.behaviour")
SHARED = (
    *("tests.history", "tests.house.sources", "tests.kernel"),
    *("tests.leaks", "tests.leases", "tests.printed", "tests.tiers", "tests.waiting"),
)
"""Helper modules that end-to-end tests may import. The rule applies to them too."""
ADAPTERS = ("tests.last_release", "tests.probes", "tests.shared_nodes", "tests.stored_data")
INTERNAL_ATTRIBUTES = ("client", "key", "batches", "check_session", "travel_in", "next_keys")
"""Attributes of refs that are internal although they have no leading underscore."""
RAY_ATTRIBUTES = (
    *("_on_completed", "_idle_actors", "_pending_submits", "_future_to_actor"),
    *("_index_to_future", "_next_task_index", "_return_actor"),
)
"""Attributes that zray offers to libraries under Ray's names, despite their leading underscore."""
OTHER_OWNERS = ("self", "cls", "os", "sys", "http")
"""The attributes of these names never belong to a zray object."""
UNRELATED = {
    "tests/cluster/other_python_program.py": {"._replace"},
    "tests/history.py": {"operation.key"},
    "tests/chaos/clients.py": {"operation.key"},
    "tests/chaos/voters.py": {"one.client"},
    "tests/cluster/test_value_contract.py": {"node.key"},
    "tests/multinode/test_gcs_proxy.py": {"each._stopping"},
}
"""Attributes of the tests' own classes that have the name of an internal attribute."""

_FROM_IMPORT = re.compile(r"\bfrom ((?:zray|tests)[\w.]*) import (\([^)]*\)|[\w, ]+)")
_DOTTED_NAME = re.compile(r"(?<![\w./-])(?:z?ray|tests)(?:\.\w+)+")
_ATTRIBUTE = re.compile(r"(?:\b(\w+)|[)\]])(?=\.(\w+))")
_ATTRIBUTE_BY_NAME = re.compile(r"""\b(?:get|set|has|del)attr\(\s*([\w.]+),\s*["'](\w+)["']""")


def _is_within(module: str, packages: tuple[str, ...]) -> bool:
    return any(f"{module}.".startswith(f"{package}.") for package in packages)


@cache
def _internal_modules() -> tuple[str, ...]:
    from zray.compat.moved_modules import MOVED

    modules = {source.module for source in python_files(*PACKAGES)} | set(MOVED)
    return tuple(modules - set(MODULES) - set(public_names()))


@cache
def _internal_attributes() -> set[str]:
    text = "\n".join(source.text for source in python_files(*PACKAGES))
    underscored = set(re.findall(r"(?:\.|def |class |\n)(_[^\W_]\w*)", text))
    return {*underscored.difference(RAY_ATTRIBUTES), *INTERNAL_ATTRIBUTES}


def _is_internal(name: str) -> bool:
    if name.startswith("tests."):
        return not _is_within(name, (*END_TO_END, *SHARED, *ADAPTERS))
    name = re.sub(r"^ray\.", "zray.", name)
    return bool(re.search(r"\._[^\W_]", name)) or _is_within(name, _internal_modules())


def internal_uses(text: str) -> Iterator[tuple[int, str]]:
    """Yield the offset and the name of each internal module or attribute that the text uses."""
    for match in _FROM_IMPORT.finditer(text):
        for member in re.findall(r"(\w+)(?: as \w+)?", match[2]):
            if _is_internal(name := f"{match[1]}.{member}"):
                yield match.start(), name
    for match in _DOTTED_NAME.finditer(text):
        if not text.endswith("from ", 0, match.start()) and _is_internal(match[0]):
            yield match.start(), match[0]
    for match in (*_ATTRIBUTE.finditer(text), *_ATTRIBUTE_BY_NAME.finditer(text)):
        if match[1] not in OTHER_OWNERS and match[2] in _internal_attributes():
            yield match.start(), f"{match[1] or ''}.{match[2]}"


def violations(source: Source) -> list[tuple[int, str]]:
    """Return the line and the name of each use of an internal, except in docstrings."""
    docstring_lines = {
        line
        for node in source.nodes
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        for line in range(node.lineno, (node.end_lineno or node.lineno) + 1)
    }
    uses = {(source.text.count("\n", 0, at) + 1, name) for at, name in internal_uses(source.text)}
    unrelated = UNRELATED.get(source.name, set())
    return sorted(use for use in uses if use[0] not in docstring_lines and use[1] not in unrelated)


def test_end_to_end_tests_use_public_names_only():
    problems = [
        f"{source.name}:{line}: {name} is internal"
        for source in python_files("tests")
        if _is_within(source.module, (*END_TO_END, *SHARED))
        for line, name in violations(source)
    ]
    assert not problems, report(problems)


@pytest.mark.parametrize(
    ("text", "is_internal"),
    [
        ("from zray import errors, session", True),
        ("from zray import (\n    errors,\n    protocol,\n)", True),
        ("from zray.protocol.limits import INLINE_BYTES_MAX", True),
        ("from zray.util.executor import _Private", True),
        ("from tests.whitebox.interrupting import places_of", True),
        ('PROGRAM = "import zray.protocol.limits as limits; {template}"', True),
        ('monkeypatch.setattr("zray.store.segment.commit", fail)', True),
        ('command = [sys.executable, "-m", "zray.cli"]', True),
        ("ray.api.put(1)", True),
        ("refs[0].client.flush()", True),
        ("handle._actor_id", True),
        ('getattr(handle, "_actor_id")', True),
        ("from zray.util import as_completed, state", False),
        ("from tests import probes", False),
        ("zray.util.state.list_actors(), zray.__version__", False),
        ('os._exit(1), self._process, open("zray.toml")', False),
    ],
)
def test_the_check_tells_internal_names_from_public_ones(text, is_internal):
    assert any(internal_uses(text)) == is_internal
