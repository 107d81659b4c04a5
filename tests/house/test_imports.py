"""Checks the import rules of docs/internals/architecture.md on the syntax trees.

The rules cover the layers, the separation of brokers and actors, the libraries that only one
package may use, and the purity of the state machines.
"""

import ast
import re
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import cache

from tests.house.sources import PACKAGES, Source, python_files, report

# The layers, lowest first. A module may import from its own layer and from earlier ones.
LAYERS: tuple[tuple[str, ...], ...] = (
    ("zray.protocol.knobs", "zray.host.interpreter"),
    ("zray.host.syscalls", "zray.host.operating_system", "zray.host.stdlib_patches"),
    ("zray.compat", "zray.compat.moved_modules"),
    (
        "zray.errors",
        "zray.serialization.exception_fields",
        "zray.alias.import_hooks",
        "zray.interrupts*",
    ),
    ("zray.protocol*", "zray.exceptions", "zray.compat.legacy_arguments"),
    ("zray.alias", "zray.alias.activation", "zray.alias.variables", "zray.host.source_finder"),
    (
        *("zray.session*", "zray.options*", "zray.serialization*", "zray.store*"),
        *("zray.compat.legacy_calls", "zray.compat.legacy_checkpoint"),
        "zray.compat.legacy_pickles",
        "zray.util.scheduling_strategies",  # Option values, at Ray's import path.
    ),
    ("zray.host*", "zray.net*", "zray.journal*"),
    ("zray.launch*", "zray.job_config"),
    ("zray.client*", "zray.refs"),
    (
        *("zray.actor", "zray.actor.*", "zray.api", "zray.context", "zray.remote_function"),
        *("zray.decorators", "zray.signatures", "zray.state", "zray.dag", "zray.logging_config"),
        *("zray.steps", "zray.supervision", "zray.keyed_actors", "zray.groups*", "zray.topics*"),
        *("zray.compat.legacy_handles", "zray.compat.legacy_revivals"),
        "zray.compat.legacy_outputs",
    ),
    ("zray.embedding*",),
    (
        *("zray.util*", "zray.testing", "zray.pytest_plugin", "zray.gateway*", "zray.cli*", "zray"),
        *("zray.dashboard*", "zray.autoscaler*", "zray.jobs*"),
        *("zray.cloudpickle", "zray.cluster_utils", "zray.runtime_env"),
        *("zray.experimental*", "zray.internal", "zray.runtime_context", "zray.types"),
        *("zray.demo*", "zray.alias.*"),
    ),
)
# The top layer of zray.brokers: these packages and the top-level modules. Only it knows the node.
TOP_PACKAGES = ("handlers", "failover", "state_api")
# The other packages, highest first. Each may import only later ones, even for types.
PACKAGE_ORDER = (
    *("journals", "placement_groups", "gcs_client", "actor_manager", "scheduling", "code"),
    *("objects", "lineage", "telemetry", "peers", "gcs", "processes", "storage", "raft"),
    *("resources", "transfer"),
)
# The layers of zray.actors, lowest first. All its other modules are below them. This rule also
# covers the imports for types.
ACTOR_LAYERS = (
    ("methods",),
    ("recovery",),
    ("keyed",),
    ("lifecycle",),
    ("telemetry.stalls", "telemetry.stack_dump", "telemetry.wait_edges", "telemetry.signals"),
    ("worker_loop", "embedded"),
)
ACTOR_IMPORTS_UPWARDS = {
    # These two modules name only a type.
    ("work_queue", "methods"),
    ("generators", "methods"),
    # The migrator converts the shards of release 0.2, and loads only for such a journal.
    ("recovery.migrator", "keyed"),
    # A forked process becomes a worker.
    ("process.bootstrap", "worker_loop"),
}
# Brokers and actors must not import each other. A broker also must not import the client or
# anything that unpickles. Both sides share the layout of the store's segment.
BROKERS_ALLOWED = (
    *("zray.brokers", "zray.protocol", "zray.net", "zray.errors"),
    "zray.serialization.exceptions",  # Only to encode the node's own errors.
    *("zray.store", "zray.host", "zray.journal", "zray.compat.legacy_arguments"),
)
# These run actor calls outside a worker: served objects, and the replay command. The state command
# reads the rows that actors store. A driver gets its packages and files as a worker does.
RUN_CALLS = ("zray.embedding", "zray.cli.replay", "zray.cli.state", "zray.jobs.driver_env")
# The creator of an actor needs its class.
SHARD_CLASS = ("zray.keyed_actors", "zray.actors.keyed.shard")
ACTORS_FORBIDDEN = ("zray.brokers", "zray.cli", "zray.launch.nodes", "zray.testing")

PURE = (
    *(
        "zray.errors",
        "zray.serialization.exception_fields",
        "zray.interrupts.atomic",
    ),
    *("zray.options*", "zray.session*", "zray.protocol*", "zray.compat.legacy_arguments"),
    *("zray.actors.actor_call", "zray.actors.methods.batches", "zray.actors.methods.mailbox"),
    "zray.actors.methods.load_shedding",
    *("zray.actors.recovery.commits", "zray.journal.cells"),
    *("zray.net.link_table", "zray.net.resend_log", "zray.net.zmtp"),
    "zray.cli.doctor_checks",
    *("zray.autoscaler.backlog", "zray.autoscaler.packing", "zray.autoscaler.policy"),
    *("zray.gateway.calls", "zray.gateway.clients", "zray.gateway.exports", "zray.gateway.values"),
    "zray.gateway.majordomo",
    *("zray.serialization.annotations", "zray.serialization.containers"),
    "zray.serialization.safe_codec",
    "zray.util.scheduling_strategies",
    *("zray.util.collective.buffers", "zray.util.collective.link_protocol"),
)
# In zray.brokers, each package's docstring marks its pure modules with P.
IMPURE_LIBRARIES = {
    *("asyncio", "datetime", "fcntl", "lmdb", "mmap", "multiprocessing", "os", "pathlib"),
    *("random", "secrets", "select", "selectors", "shutil", "signal", "socket", "subprocess"),
    *("tempfile", "threading", "time", "uuid", "zmq"),
}
ALLOWED = {
    # Only for paths: remote tracebacks omit zray's frames, which are recognized by directory.
    ("zray.serialization.exception_fields", "os"),
    # Only for the environment variables that tests set.
    ("zray.protocol.knobs", "os"),
}
# Each library is confined to one package, so that sockets and tables have a single owner.
ONLY_IN = {"zmq": ("zray.net",), "lmdb": ("zray.brokers.storage", "zray.actors.keyed")}


@dataclass(frozen=True)
class Import:
    """One import of one module."""

    source: Source
    target: str
    line: int

    def __str__(self) -> str:
        return f"{self.source.name}:{self.line}: {self.source.module} imports {self.target}"


@cache
def modules() -> frozenset[str]:
    """Return the dotted names of all modules of zray."""
    return frozenset(source.module for source in python_files(*PACKAGES))


def is_in(module: str, package: str) -> bool:
    """Return whether ``module`` is ``package`` or one of its submodules."""
    return module == package or module.startswith(package + ".")


def _lines_for_types(source: Source) -> set[int]:
    """Return the lines under `if TYPE_CHECKING`, which load nothing at run time."""
    return {
        number
        for node in source.nodes
        if isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING")
        for line in node.body
        for number in range(line.lineno, (line.end_lineno or line.lineno) + 1)
    }


@cache
def imports(*, with_types: bool = False) -> tuple[Import, ...]:
    """Return every import that runs, including those inside functions."""
    result = []
    for source in python_files(*PACKAGES):
        types = set() if with_types else _lines_for_types(source)
        for node in source.nodes:
            if getattr(node, "lineno", 0) in types:
                continue
            if isinstance(node, ast.Import):
                result += [Import(source, alias.name, node.lineno) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                base = source.imported_module(node)
                for alias in node.names:
                    full = f"{base}.{alias.name}"
                    target = full if full in modules() else base
                    result.append(Import(source, target, node.lineno))
    return tuple(result)


def layer_of(module: str) -> int | None:
    """Return the index of a module's layer, or None if it has none."""
    for number, row in enumerate(LAYERS):
        if any(fnmatch(module, pattern) for pattern in row):
            return number
    return None


def test_every_module_is_assigned_to_a_layer():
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
    for result in imports():
        here, there = layer_of(result.source.module), layer_of(result.target)
        if here is None or there is None:
            continue
        if there > here:
            problems.append(f"{result}, which is above it")
    assert not problems, report(problems)


def package_rank(module: str) -> int | None:
    """Return the index of the package in PACKAGE_ORDER, -1 above it, or None outside brokers."""
    if not is_in(module, "zray.brokers"):
        return None
    name = module.removeprefix("zray.brokers").lstrip(".").partition(".")[0]
    return PACKAGE_ORDER.index(name) if name in PACKAGE_ORDER else -1


def test_every_broker_package_is_assigned_to_a_layer():
    packages = {each.path.parent.name for each in python_files("brokers")} - {"brokers"}
    assert packages == {*TOP_PACKAGES, *PACKAGE_ORDER}


def test_broker_packages_import_only_lower_packages_even_for_types():
    result = set()
    for each in imports(with_types=True):
        here, there = package_rank(each.source.module), package_rank(each.target)
        if (
            here is not None
            and there is not None
            and there < here
            and each.target != "zray.brokers"
        ):
            names = (each.source.module, each.target)
            result.add(" ".join(name.removeprefix("zray.brokers.") for name in names))
    problems = [f"{arrow}: back up" for arrow in sorted(result)]
    assert not problems, report(problems)


def actor_layer(name: str) -> int:
    rows = enumerate(ACTOR_LAYERS)
    return next((number for number, row in rows if any(is_in(name, each) for each in row)), -1)


def test_actor_packages_import_only_lower_layers_even_for_types():
    prefix, upwards = "zray.actors.", set()
    for each in imports(with_types=True):
        if each.source.module.startswith(prefix) and each.target.startswith(prefix):
            here, there = each.source.module.removeprefix(prefix), each.target.removeprefix(prefix)
            if actor_layer(there) > actor_layer(here):
                upwards.add((here, there.partition(".")[0]))
    assert upwards == ACTOR_IMPORTS_UPWARDS


def test_no_part_of_a_shard_takes_the_whole_executor():
    executor = "zray.actors.keyed.shard_executor"
    users = {each.source.module for each in imports(with_types=True) if each.target == executor}
    assert users == {"zray.actors.lifecycle.actor_executor"}


def find_cycle(arrows: set[tuple[str, str]]) -> list[str]:
    """Return an import cycle, with its first module repeated at the end, or []."""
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


def test_there_are_no_import_cycles():
    """The modules of a cycle cannot be read or tested separately."""
    result = {(each.source.module, each.target) for each in imports() if each.target in modules()}
    cycle = find_cycle({(source, target) for source, target in result if source != target})
    assert not cycle, f"import cycle: {' -> '.join(cycle)}"


def test_the_cycle_finder_skips_modules_outside_the_cycle():
    ways = {("a", "b"), ("b", "c"), ("c", "d"), ("d", "b"), ("d", "e")}
    assert find_cycle(ways) == ["b", "c", "d", "b"]
    assert find_cycle(ways - {("d", "b")}) == []


def test_brokers_import_only_the_allowed_parts_of_zray():
    problems = [
        str(result)
        for result in imports()
        if is_in(result.source.module, "zray.brokers")
        and is_in(result.target, "zray")
        and not any(is_in(result.target, allowed) for allowed in BROKERS_ALLOWED)
    ]
    assert not problems, report(problems)


def test_actors_never_import_brokers_or_what_starts_them():
    problems = [
        str(result)
        for result in imports()
        if is_in(result.source.module, "zray.actors")
        and any(is_in(result.target, forbidden) for forbidden in ACTORS_FORBIDDEN)
    ]
    assert not problems, report(problems)


def test_other_packages_do_not_import_brokers_or_actors():
    """They are started by module name. User code that imported them would share their state."""
    problems = [
        str(result)
        for result in imports()
        for half in ("zray.brokers", "zray.actors")
        if is_in(result.target, half)
        and not is_in(result.source.module, half)
        and not is_in(result.source.module, "zray.testing")
        and not (half == "zray.actors" and result.source.module.startswith(RUN_CALLS))
        and (result.source.module, result.target) != SHARD_CLASS
    ]
    assert not problems, report(problems)


def test_brokers_and_actors_are_imported_through_zray():
    """A top-level import would load the same file as a second module with distinct classes."""
    problems = [str(result) for result in imports() if result.target.split(".")[0] in PACKAGES[1:]]
    assert not problems, report(problems)


def test_zmq_and_lmdb_are_confined_to_their_packages():
    problems = [
        f"{result}; only {owners} may"
        for result in imports()
        for library, owners in ONLY_IN.items()
        if is_in(result.target, library)
        and not any(is_in(result.source.module, owner) for owner in owners)
    ]
    assert not problems, report(problems)


@cache
def _marked_pure() -> frozenset[str]:
    """Return the modules that their package's docstring marks with P."""
    return frozenset(
        f"{source.module}.{name}"
        for source in python_files("brokers")
        if source.path.name == "__init__.py"
        for name in re.findall(r"^    (\w+)\.py +P ", source.docstring, re.MULTILINE)
    )


def _is_pure(module: str) -> bool:
    return module in _marked_pure() or any(fnmatch(module, pattern) for pattern in PURE)


def test_state_machines_import_no_clock_io_or_randomness():
    problems = [
        str(result)
        for result in imports()
        if _is_pure(result.source.module)
        and result.target.split(".")[0] in IMPURE_LIBRARIES
        and (result.source.module, result.target) not in ALLOWED
    ]
    assert not problems, report(problems)


def test_state_machines_import_only_pure_modules():
    problems = [
        f"{result}, a shell"
        for result in imports()
        if _is_pure(result.source.module)
        and is_in(result.target, "zray")
        and result.target not in ("zray", "zray.brokers")
        and not _is_pure(result.target)
    ]
    assert not problems, report(problems)


def test_the_checks_see_the_real_source_tree():
    """With a wrong root, every other test in this file would pass vacuously."""
    assert {"zray.errors", "zray.brokers", "zray.actors"} <= modules()
    assert any(result.target == "zmq" for result in imports())
