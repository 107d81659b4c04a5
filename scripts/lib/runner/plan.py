"""Selects the tests of each tier, orders them, and divides them into parts.

The plan reads only markers, which tests/tiers.py explains.
"""

import hashlib
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from pathlib import PurePosixPath

_CPU_BOUND = ("actors", "brokers", "property", "sim", "typing")
_TINY = (
    "tests/behaviour/",
    "tests/differential/",
    "tests/property/",
    "tests/whitebox/cluster/test_durable_model.py",
    "tests/whitebox/multinode/test_collections_model.py",
)
"""These tests run again with a seeded choice of tiny limits. The simulation makes such a choice for
each of its own seeds."""
_TINY_SEEDS, _TINY_SEEDS_OF_LONG = ("1",), ("2", "3", "4", "all")
_FAST_FILES, _SLOW_FILES = 40, 5
"""The most files in a part. A part costs a second to start, but short parts end closer together."""
_MODEL_SHARE = 1 / 16
"""The share of the slow simulations and model checks that is mandatory. All take 20 minutes."""


class Stage(Enum):
    """The stages of CI, in their order. All but the first end at the deadline."""

    MANDATORY = "mandatory"
    PLATFORM = "platform"
    CHANGED = "in changed files"
    MUTANTS = "named by mutants"
    OTHERS = "others"


@dataclass(frozen=True)
class Case:
    """One test of pytest, or one command that counts as a test.

    Args:
        name: pytest's node id, or the command line.
        limits: the seed of the tiny limits, or "" for the real ones.
    """

    name: str
    markers: frozenset[str] = frozenset()
    limits: str = ""
    is_command: bool = False

    def __str__(self) -> str:
        return f"{self.name} --limits {self.limits}" if self.limits else self.name

    @property
    def file(self) -> str:
        return self.name.partition("::")[0]

    @property
    def folder(self) -> str:
        """The directory below tests/."""
        return "commands" if self.is_command else self.file.split("/")[1]

    @property
    def is_fast(self) -> bool:
        return not self.limits and ("quick" in self.markers or "slow" not in self.markers)

    @property
    def is_introspection(self) -> bool:
        return not self.limits and "introspection" in self.markers


@dataclass(frozen=True)
class Part:
    """The cases of one process. They agree in directory, limits and use of the network."""

    cases: tuple[Case, ...]
    stage: Stage = Stage.MANDATORY
    is_long: bool = False
    is_retry: bool = False

    def __str__(self) -> str:
        first, *others = self.files
        more = f" … {PurePosixPath(others[-1]).name}" if others else ""
        return str(replace(self.cases[0], name=first + more))

    @property
    def files(self) -> list[str]:
        return list(dict.fromkeys(case.file for case in self.cases))

    @property
    def is_cpu_bound(self) -> bool:
        return self.cases[0].folder in _CPU_BOUND

    @property
    def needs_network(self) -> bool:
        return "network" in self.cases[0].markers


_STATIC_CHECKS = Case("scripts/check --static", frozenset({"network", "no_retry"}), is_command=True)


def fast_tier(tests: Sequence[Case]) -> list[Part]:
    return _divide([case for case in tests if case.is_fast], _FAST_FILES)


def slow_tier(tests: Sequence[Case]) -> list[Part]:
    return _divide(_slow_cases(tests), _SLOW_FILES)


def introspection_tier(tests: Sequence[Case]) -> list[Part]:
    chosen = [case for case in tests if case.is_introspection]
    return _divide([case for case in chosen if not case.is_fast], _SLOW_FILES) + fast_tier(chosen)


def all_tier(tests: Sequence[Case], platforms: Sequence[str]) -> list[Part]:
    smoke = [Part((_smoke_suite(name),)) for name in platforms]
    return [Part((_STATIC_CHECKS,)), *smoke, *fast_tier(tests), *slow_tier(tests)]


def long_tier(tests: Sequence[Case]) -> list[Part]:
    whole = _divide([case for case in tests if case.markers & {"long", "sweep"}], 1)
    tiny = _divide(_with_tiny_limits(tests, _TINY_SEEDS_OF_LONG), _SLOW_FILES)
    return [replace(part, is_long=True) for part in whole] + tiny


def ci_tier(
    tests: Sequence[Case],
    platforms: Sequence[str],
    *,
    commit: str,
    changed: Sequence[str],
    selectors: Collection[str],
) -> list[Part]:
    """Return the parts of a run of CI, in the order of the stages.

    Args:
        commit: the seed that chooses the platform, the mandatory model checks and the order.
        changed: the changed files, the most recent first.
        selectors: the tests that the mutants name.
    """
    models = [case for case in tests if "model" in case.markers and not case.is_fast]
    models.sort(key=lambda case: _rank(commit, case.name))
    chosen_models = set(models[: int(len(models) * _MODEL_SHARE)])

    def stage_of(case: Case) -> Stage:
        if case in chosen_models or ("mandatory" in case.markers and not case.limits):
            return Stage.MANDATORY
        if case.file in changed:
            return Stage.CHANGED
        return Stage.MUTANTS if any(selects(each, case) for each in selectors) else Stage.OTHERS

    staged: dict[Stage, list[Case]] = {stage: [] for stage in Stage}
    platform = min(platforms, key=lambda name: _rank(commit, name))
    staged[Stage.PLATFORM].append(_smoke_suite(platform))
    for case in _slow_cases(tests):
        staged[stage_of(case)].append(case)
    staged[Stage.CHANGED].sort(key=lambda case: changed.index(case.file))
    for stage in (Stage.MUTANTS, Stage.OTHERS):
        staged[stage].sort(key=lambda case: _rank(commit, case.file + case.limits))
    slow = [part for stage in Stage for part in _divide(staged[stage], _SLOW_FILES, stage)]
    return [Part((_STATIC_CHECKS,)), *fast_tier(tests), *slow]


def selects(selector: str, case: Case) -> bool:
    """Return whether a mutant's `FILE[::TEST] [-k WORD]` names the case."""
    node_id, _option, word = selector.partition(" -k ")
    is_within = case.name == node_id or case.name.startswith((f"{node_id}::", f"{node_id}["))
    return is_within and word in case.name and not case.limits


def without(parts: Iterable[Part], done: Collection[Case]) -> list[Part]:
    """Return what remains of the parts."""
    return [
        replace(part, cases=left)
        for part in parts
        if (left := tuple(case for case in part.cases if case not in done))
    ]


def _rank(commit: str, name: str) -> bytes:
    """Return a sort key that shuffles names differently for each commit."""
    return hashlib.sha256(f"{commit} {name}".encode()).digest()


def _smoke_suite(platform: str) -> Case:
    return Case(f"scripts/test --platforms {platform}", frozenset({"network"}), is_command=True)


def _slow_cases(tests: Sequence[Case]) -> list[Case]:
    return _with_tiny_limits(tests, _TINY_SEEDS) + [case for case in tests if not case.is_fast]


def _with_tiny_limits(tests: Sequence[Case], seeds: Iterable[str]) -> list[Case]:
    chosen = [case for case in tests if case.name.startswith(_TINY) and "long" not in case.markers]
    return [replace(case, limits=seed) for seed in seeds for case in chosen]


def _divide(cases: Iterable[Case], files_max: int, stage: Stage = Stage.MANDATORY) -> list[Part]:
    """Fill parts with whole files. Each part has the position of its first file."""
    files: dict[tuple[str, str, bool], list[Case]] = {}
    for case in cases:
        key = (case.file, case.limits, "network" in case.markers)
        files.setdefault(key, []).append(case)
    groups: list[list[list[Case]]] = []
    newest: dict[object, list[list[Case]]] = {}
    for (_file, *options), of_file in files.items():
        kind = (of_file[0].folder, *options)
        if kind not in newest or len(newest[kind]) == files_max:
            newest[kind] = []
            groups.append(newest[kind])
        newest[kind].append(of_file)
    return [Part(tuple(case for file in group for case in file), stage) for group in groups]
