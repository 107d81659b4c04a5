"""Tests which cases each tier has, and their order in CI."""

import re
from collections import Counter

import pytest

from scripts.lib.runner import plan
from scripts.lib.runner.plan import Case, Stage
from tests.mutants.faults import FAULTS

PLATFORMS = ["old", "new", "odd"]


def case(name, *markers):
    return Case(f"tests/{name}", frozenset(markers))


TESTS = [
    case("cluster/test_0.py::test_fast"),
    case("cluster/test_0.py::test_quick", "slow", "quick"),
    case("cluster/test_0.py::test_download", "slow", "network"),
    *(case(f"cluster/test_{n}.py::test_{word}", "slow") for n in range(30) for word in "ab"),
    case("property/test_model.py::test_it", "slow", "mandatory"),
]


def cases(parts, stage=None):
    return [str(each) for part in parts for each in part.cases if stage in (None, part.stage)]


def ci(commit="a", changed=(), selectors=(), tests=TESTS):
    return plan.ci_tier(tests, PLATFORMS, commit=commit, changed=changed, selectors=selectors)


def test_the_fast_tier_has_the_quick_tests_and_no_other_slow_ones():
    assert cases(plan.fast_tier(TESTS)) == [each.name for each in TESTS[:2]]


def test_all_has_each_test_the_tiny_limits_the_static_checks_and_each_platform_once():
    expected = [each.name for each in TESTS] + [f"{TESTS[-1]} --limits 1", "scripts/check --static"]
    expected += [f"scripts/test --platforms {name}" for name in PLATFORMS]
    assert sorted(cases(plan.all_tier(TESTS, PLATFORMS))) == sorted(expected)


def test_ci_plans_all_but_the_other_platforms():
    planned = Counter(cases(ci(changed=["tests/cluster/test_0.py"], selectors=[TESTS[4].file])))
    everything = Counter(cases(plan.all_tier(TESTS, PLATFORMS)))
    assert planned <= everything
    assert ["--platforms" in name for name in everything - planned] == [True, True]


def test_ci_runs_the_mandatory_tests_then_the_changed_files_then_the_tests_of_mutants():
    changed = ["tests/cluster/test_9.py", "README.md", "tests/cluster/test_2.py"]
    parts = ci(changed=changed, selectors=[changed[0], "tests/cluster/test_7.py::test_b"])
    stages = [part.stage for part in parts]
    assert stages == sorted(stages, key=list(Stage).index)
    static, *tests = cases(parts, Stage.MANDATORY)
    (platform,) = cases(parts, Stage.PLATFORM)
    assert (static, platform.split()[1]) == ("scripts/check --static", "--platforms")
    assert tests == [each.name for each in (*TESTS[:2], TESTS[-1])]
    assert cases(parts, Stage.CHANGED) == [f"{f}::test_{w}" for f in changed[::2] for w in "ab"]
    assert cases(parts, Stage.MUTANTS) == ["tests/cluster/test_7.py::test_b"]


def test_the_commit_decides_the_platform_and_the_order():
    assert ci("a") == ci("a")
    plans = [ci(str(commit)) for commit in range(300)]
    assert {cases(parts, Stage.PLATFORM)[0].split()[-1] for parts in plans} == set(PLATFORMS)
    first_files = {cases(parts, Stage.OTHERS)[0].partition("::")[0] for parts in plans}
    assert first_files == {each.file for each in TESTS}


def test_the_commit_chooses_a_sixteenth_of_the_model_checks_for_the_mandatory_stage():
    models = [case(f"sim/test_it.py::test_{n}", "slow", "model") for n in range(32)]
    shares = [cases(ci(str(commit), tests=models), Stage.MANDATORY)[1:] for commit in range(200)]
    assert {len(share) for share in shares} == {2}
    assert {name for share in shares for name in share} == {each.name for each in models}


def test_the_introspection_tier_has_the_fast_and_the_slow_tests_with_that_marker():
    marked = [
        case("differential/test_frames.py::test_slow", "slow", "introspection"),
        case("zray/test_frames.py::test_fast", "introspection"),
    ]
    assert cases(plan.introspection_tier(TESTS + marked)) == [each.name for each in marked]


def test_the_cases_of_a_part_agree_in_how_they_run():
    for part in ci():
        assert len({(c.folder, c.limits, "network" in c.markers) for c in part.cases}) == 1


def test_the_long_tier_has_long_tests_sweeps_and_more_tiny_limits():
    long, swept = case("property/test_a.py::test_it", "long"), case("sim/test_b.py::it", "sweep")
    parts = plan.long_tier([*TESTS, long, swept])
    assert cases(part for part in parts if part.is_long) == [long.name, swept.name]
    tiny = cases(part for part in parts if not part.is_long)
    assert tiny == [f"{TESTS[-1]} --limits {seed}" for seed in (2, 3, 4, "all")]


@pytest.mark.parametrize(
    ("suffix", "is_selected"),
    [
        *[(each, True) for each in ("", "::test_one", "::test_one[x-y]", " -k x-y", " -k one")],
        *[(each, False) for each in ("::test_on", "::test_one[x]", " -k two")],
    ],
)
def test_a_mutant_selects_a_file_a_test_or_a_word(suffix, is_selected):
    assert plan.selects(f"tests/a/b.py{suffix}", case("a/b.py::test_one[x-y]")) is is_selected


def test_no_mutant_selects_its_tests_in_another_way():
    assert [each.test for each in FAULTS if not re.fullmatch(r"\S+( -k \S+)?", each.test)] == []
