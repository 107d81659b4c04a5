"""Imports go one way: the layers of docs/explanation/architecture.md, checked.

What    Reads every import of zray, brokers and actors from the syntax tree: layers, the two
        halves that meet only in messages, the libraries only one place may touch, purity.
Never   imports what it judges.
"""

from __future__ import annotations

import ast
import re
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import cache

from tests.house.sources import PACKAGES, Source, python_files, report

# From the floor up. A module imports its own row and the rows above it in this list.
LAYERS: tuple[tuple[str, ...], ...] = (
    ("zray._syscalls",),
    (
        "zray.errors",
        "zray._exception_fields",
        "zray._records",
        "zray._import_hooks",
        "zray.interrupts*",
    ),
    ("zray.protocol*", "zray.exceptions"),
    ("zray._ray_ids",),
    (
        *("zray.session*", "zray.options*", "zray.serialization*", "zray.store*"),
        "zray.util.scheduling_strategies",  # Values of an option, under Ray's name for them.
    ),
    ("zray.host*", "zray.net*"),
    ("zray.client*", "zray.refs"),
    ("zray.launch*", "zray.job_config"),
    ("zray._global_state",),
    (
        *(
            "zray.actor",
            "zray.api",
            "zray.context",
            "zray.remote_function",
            "zray._decorators",
            "zray.signatures",
        ),
        *("zray.state", "zray._timeline", "zray.dag", "zray._delegation"),
        *("zray._method_signature", "zray._dynamic_returns", "zray.logging_config"),
    ),
    ("zray.embedding*",),
    (
        *("zray.util*", "zray.testing", "zray.pytest_plugin", "zray.gateway*", "zray.cli*", "zray"),
        "zray.dashboard*",
        *("zray.cloudpickle", "zray.cluster_utils", "zray.runtime_env"),
        *("zray.experimental*", "zray.internal", "zray.runtime_context", "zray.types"),
        "zray.demo*",
    ),
)
# The rooms of zray.brokers, from the roof down: a room imports only what stands behind it here. The
# files beside them tie them together, and stand above all.
ROOMS = (
    *("state_api", "placement_groups", "actor_manager", "scheduling", "gcs_client", "objects"),
    *("lineage", "telemetry", "peers", "gcs", "processes", "storage", "raft", "resources"),
    "transfer",
)
# What the two halves may see of zray: never each other, and a broker neither the client nor
# anything that unpickles. The layout of the shared segment is one for both its sides.
BROKERS_MAY = (
    *("zray.brokers", "zray.protocol", "zray.net", "zray.errors", "zray._records"),
    "zray.serialization.exceptions",  # To encode errors of the node itself; it decodes none.
    *("zray.store", "zray.host", "zray._syscalls"),
)
# A program that serves objects runs their calls as a worker does; who looks into the past of an
# actor runs them once more.
RUN_CALLS = ("zray.embedding", "zray.cli.replay")
ACTORS_MAY_NOT = ("zray.brokers", "zray.cli", "zray.launch.nodes", "zray.testing")

PURE = (
    *("zray.errors", "zray._exception_fields", "zray._records", "zray.interrupts.atomic"),
    *("zray.options*", "zray.session*", "zray.protocol*"),
    "zray.cli.doctor_checks",
    *("zray.gateway.calls", "zray.gateway.clients", "zray.gateway.exports", "zray.gateway.values"),
    "zray.gateway.majordomo",
    "zray.serialization.safe_codec",
    "zray.util.scheduling_strategies",
)
# In the rooms of zray.brokers the map of each says which of its files are pure (P).
IMPURE_LIBRARIES = {
    *("asyncio", "datetime", "fcntl", "lmdb", "mmap", "multiprocessing", "os", "pathlib"),
    *("random", "secrets", "select", "selectors", "shutil", "signal", "socket", "subprocess"),
    *("tempfile", "threading", "time", "uuid", "zmq"),
}
# Paths only: a remote traceback leaves out the frames of zray, which it knows by their folder.
ALLOWED = {("zray._exception_fields", "os")}
# The one place for each: everything else would be a second owner of sockets or of tables.
ONLY_IN = {"zmq": "zray.net", "lmdb": "zray.brokers.storage"}


@dataclass(frozen=True)
class Import:
    """One import of one module."""

    source: Source
    target: str
    line: int
    is_for_types: bool

    def __str__(self) -> str:
        return f"{self.source.name}:{self.line}: {self.source.module} imports {self.target}"


@cache
def modules() -> frozenset[str]:
    """Return the dotted names of all modules of zray."""
    return frozenset(source.module for source in python_files(*PACKAGES))


def is_in(module: str, package: str) -> bool:
    """Return whether ``module`` is ``package`` or lies in it."""
    return module == package or module.startswith(package + ".")


def _absolute(source: Source, node: ast.ImportFrom) -> str:
    if not node.level:
        return node.module or ""
    parts = source.module.split(".")
    # A package's own __init__ counts itself as the first level.
    cut = node.level - (source.path.name == "__init__.py")
    return ".".join([*parts[: len(parts) - cut], *([node.module] if node.module else [])])


def _lines_for_types(source: Source) -> set[int]:
    """Return the lines under `if TYPE_CHECKING`: they name types and load nothing."""
    return {
        number
        for node in source.nodes
        if isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING")
        for line in node.body
        for number in range(line.lineno, (line.end_lineno or line.lineno) + 1)
    }


@cache
def imports() -> tuple[Import, ...]:
    """Return every import of every module, those inside functions too."""
    found = []
    for source in python_files(*PACKAGES):
        types = _lines_for_types(source)
        for node in source.nodes:
            if isinstance(node, ast.Import):
                found += [
                    Import(source, alias.name, node.lineno, node.lineno in types)
                    for alias in node.names
                ]
            elif isinstance(node, ast.ImportFrom):
                base = _absolute(source, node)
                for alias in node.names:
                    full = f"{base}.{alias.name}"
                    target = full if full in modules() else base
                    found.append(Import(source, target, node.lineno, node.lineno in types))
    return tuple(found)


def layer_of(module: str) -> int | None:
    """Return the number of a module's row in LAYERS, None where it has none."""
    for number, row in enumerate(LAYERS):
        if any(fnmatch(module, pattern) for pattern in row):
            return number
    return None


def test_every_module_has_a_place_in_the_layers():
    problems = [
        f"{module}: give it a row in LAYERS of {__file__.rpartition('/')[2]}"
        for module in sorted(modules())
        if not is_in(module, "zray.brokers")
        and not is_in(module, "zray.actors")
        and layer_of(module) is None
    ]
    assert not problems, report(problems)


def test_imports_point_to_the_same_layer_or_a_lower_one():
    problems = []
    for found in imports():
        here, there = layer_of(found.source.module), layer_of(found.target)
        if found.is_for_types or here is None or there is None:
            continue
        if there > here:
            problems.append(f"{found}, which is above it")
    assert not problems, report(problems)


def room_of(module: str) -> int | None:
    """Return the number of a module's room in ROOMS, -1 above them, None outside zray.brokers."""
    if not is_in(module, "zray.brokers"):
        return None
    name = module.removeprefix("zray.brokers").lstrip(".").partition(".")[0]
    return ROOMS.index(name) if name in ROOMS else -1


def test_rooms_import_only_what_stands_below_them():
    found = set()
    for each in imports():
        here, there = room_of(each.source.module), room_of(each.target)
        if (
            here is not None
            and there is not None
            and there < here
            and each.target != "zray.brokers"
        ):
            names = (each.source.module, each.target)
            found.add(" ".join(name.removeprefix("zray.brokers.") for name in names))
    problems = [f"{arrow}: back up" for arrow in sorted(found)]
    assert not problems, report(problems)


def circle_in(arrows: set[tuple[str, str]]) -> list[str]:
    """Return modules of which each imports the next, and the last is the first; [] for none."""
    left: dict[str, set[str]] = {}
    for source, target in arrows:
        left.setdefault(source, set()).add(target)
        left.setdefault(target, set())
    while ends := [module for module, targets in left.items() if not targets & left.keys()]:
        for module in ends:
            del left[module]
    if not left:
        return []
    way = [min(left)]
    while (following := min(left[way[-1]] & left.keys())) not in way:
        way.append(following)
    return [*way[way.index(following) :], following]


def test_no_modules_import_each_other_in_a_circle():
    """Whoever reads one module of a circle has to read them all, and none is made alone."""
    found = {(each.source.module, each.target) for each in imports() if each.target in modules()}
    circle = circle_in({(source, target) for source, target in found if source != target})
    assert not circle, f"a circle, counting imports for types: {' -> '.join(circle)}"


def test_a_circle_is_found_behind_modules_that_are_in_none():
    ways = {("a", "b"), ("b", "c"), ("c", "d"), ("d", "b"), ("d", "e")}
    assert circle_in(ways) == ["b", "c", "d", "b"]
    assert circle_in(ways - {("d", "b")}) == []


def test_brokers_see_only_the_protocol_and_the_sockets():
    problems = [
        str(found)
        for found in imports()
        if is_in(found.source.module, "zray.brokers")
        and is_in(found.target, "zray")
        and not any(is_in(found.target, allowed) for allowed in BROKERS_MAY)
    ]
    assert not problems, report(problems)


def test_actors_never_import_brokers_or_what_starts_them():
    problems = [
        str(found)
        for found in imports()
        if is_in(found.source.module, "zray.actors")
        and any(is_in(found.target, forbidden) for forbidden in ACTORS_MAY_NOT)
    ]
    assert not problems, report(problems)


def test_nothing_imports_the_two_halves_but_themselves():
    """They are started by module name; user code that imported them would share their state."""
    problems = [
        str(found)
        for found in imports()
        for half in ("zray.brokers", "zray.actors")
        if is_in(found.target, half)
        and not is_in(found.source.module, half)
        and not is_in(found.source.module, "zray.testing")
        and not (half == "zray.actors" and found.source.module.startswith(RUN_CALLS))
    ]
    assert not problems, report(problems)


def test_the_two_halves_are_imported_by_their_name_in_zray():
    """Under its folder's name the same file would be a second module with classes of its own."""
    problems = [str(found) for found in imports() if found.target.split(".")[0] in PACKAGES[1:]]
    assert not problems, report(problems)


def test_one_package_owns_each_library_with_a_lifetime():
    problems = [
        f"{found}; only {owner} may"
        for found in imports()
        for library, owner in ONLY_IN.items()
        if is_in(found.target, library) and not is_in(found.source.module, owner)
    ]
    assert not problems, report(problems)


@cache
def _pure_in_rooms() -> frozenset[str]:
    """Return the modules that the maps of their packages mark with P."""
    return frozenset(
        f"{source.module}.{name}"
        for source in python_files("brokers")
        if source.path.name == "__init__.py"
        for name in re.findall(r"^    (\w+)\.py +P ", source.docstring, re.MULTILINE)
    )


def _is_pure(module: str) -> bool:
    return module in _pure_in_rooms() or any(fnmatch(module, pattern) for pattern in PURE)


def test_machines_have_no_clock_no_socket_no_dice():
    problems = [
        str(found)
        for found in imports()
        if _is_pure(found.source.module)
        and found.target.split(".")[0] in IMPURE_LIBRARIES
        and (found.source.module, found.target) not in ALLOWED
    ]
    assert not problems, report(problems)


def test_machines_import_machines_only():
    problems = [
        f"{found}, a shell"
        for found in imports()
        if _is_pure(found.source.module)
        and is_in(found.target, "zray")
        and found.target not in ("zray", "zray.brokers")
        and not _is_pure(found.target)
    ]
    assert not problems, report(problems)


def test_the_walk_sees_the_tree_it_judges():
    """A wrong root would make every other test of this file pass on nothing."""
    assert {"zray.errors", "zray.brokers", "zray.actors"} <= modules()
    assert any(found.target == "zmq" for found in imports())
