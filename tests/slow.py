"""The directories and files that `scripts/test --slow` runs and plain `scripts/test` skips.

A single slow test in any other file has @pytest.mark.slow.
"""

from collections.abc import Iterable
from fnmatch import fnmatch

import pytest

SLOW = (
    # Random faults, fault injection at every system call, network partitions and seed sweeps.
    *("chaos/*", "faults/*", "netns/*", "differential/*", "property/*"),
    *("sim/test_voters.py", "sim/test_sim.py", "sim/test_nodes.py", "sim/test_cluster.py"),
    *("*/test_crash_points.py", "*/test_interrupted*.py"),
    # These train a policy, or start a browser or many interpreters.
    *("demo/*", "smoke/*", "deploy/*", "compat/test_runtime_env.py", "brokers/gcs/test_server.py"),
    *("house/test_packaging.py", "behaviour/*", "sim/test_revival.py"),
    # The mutants match source text, so any refactoring would fail the fast suite.
    "house/test_mutants.py",
    *(
        f"*cluster/test_{name}.py"
        for name in (
            *("cli", "persistent_node", "gateway", "dashboard", "api_session", "unhandled_errors"),
            *("objects_full", "node_death", "exit_while_awaiting", "held_arrays", "driver_exit"),
            *("process_isolation", "breakpoints", "mixed_durations", "malformed_input"),
            *("platforms", "state_counts", "stragglers", "embed_loops", "environments"),
            *("durable_programs", "durable_model", "preload"),
        )
    ),
    # Most tests of several nodes wait for a lease or a grace period to expire.
    "*multinode/*",
)
FAST = tuple(
    f"multinode/test_{name}.py"
    for name in (
        *("calls", "objects", "object_fetching", "scheduling", "resources", "placement_groups"),
        *("ray_programs", "reconstruction", "owner_failover", "drain", "state", "collective"),
        *("voter_membership", "keys", "roles", "output", "release_0_1_tables"),
    )
)
"""The exceptions from SLOW."""

LONG = (
    # CI runs the same program or scenario on three nodes.
    "multinode/test_examples.py::*one node-*",
    "compat/test_runtime_env.py::*one node*",
    "demo/*::*_with_one_worker_and_with_two",
    # CI runs these on each platform.
    "smoke/test_programs.py::test_a_smoke_program_succeeds*",
    # CI kills the PPO example once, and compares its weights.
    "cluster/test_durable_training.py::*",
)
"""The expensive repetitions of other tests, which only `--long` runs."""


def is_long(test: str) -> bool:
    return any(fnmatch(test, f"tests/{pattern}") for pattern in LONG)


def is_slow(path: str) -> bool:
    """Return whether every test of a file is slow; `path` is relative to tests/."""
    return path not in FAST and any(fnmatch(path, pattern) for pattern in SLOW)


def sweep(values: Iterable[object], *, in_ci: int) -> list[object]:
    """Return the values of a parameter, of which only the first few run without --long."""
    return [
        each if at < in_ci else pytest.param(each, marks=pytest.mark.long)
        for at, each in enumerate(values)
    ]
