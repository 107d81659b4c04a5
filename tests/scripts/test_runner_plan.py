"""Tests which cases each tier has, and their order in CI."""

import re
from collections import Counter
from dataclasses import replace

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


def ci(commit="a", changed=(), selectors=()):
    sample = plan.sample_of(commit, PLATFORMS, suite_on=["3.11"], introspection_on=[])
    return plan.ci_tier({"3.11": TESTS}, sample, changed=changed, selectors=selectors)


INTROSPECTION = [
    case("zray/test_frames.py::test_fast", "introspection"),
    case("differential/test_frames.py::test_slow", "slow", "introspection"),
]


def collected_on(version):
    return [replace(each, python=version) for each in TESTS + INTROSPECTION]


def ci_on_versions(commit):
    sample = plan.sample_of(
        commit, ["odd", "3.15"], suite_on=["3.11", "3.14"], introspection_on=["3.15"]
    )
    tests = {version: collected_on(version) for version in sample.pythons}
    return sample, plan.ci_tier(tests, sample, changed=[TESTS[5].file], selectors=[])


def names_on(version, parts, stage=None):
    chosen = (each for part in parts for each in part.cases if stage in (None, part.stage))
    return sorted(str(replace(each, python="")) for each in chosen if each.python == version)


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
    static, platform, *tests = cases(parts, Stage.MANDATORY)
    assert (static, platform.split()[1]) == ("scripts/check --static", "--platforms")
    assert tests == [each.name for each in (*TESTS[:2], TESTS[-1])]
    assert cases(parts, Stage.CHANGED) == [f"{f}::test_{w}" for f in changed[::2] for w in "ab"]
    assert cases(parts, Stage.MUTANTS) == ["tests/cluster/test_7.py::test_b"]


def test_the_commit_decides_the_platform_and_the_order():
    assert ci("a") == ci("a")
    plans = [ci(str(commit)) for commit in range(300)]
    assert {cases(parts)[1].split()[-1] for parts in plans} == set(PLATFORMS)
    first_files = {cases(parts, Stage.OTHERS)[0].partition("::")[0] for parts in plans}
    assert first_files == {each.file for each in TESTS}


def test_the_commit_chooses_the_version_independently_of_the_platform():
    samples = [ci_on_versions(str(commit))[0] for commit in range(100)]
    assert {(each.platform, each.pythons) for each in samples} == {
        ("odd", ("3.11", "3.14")),
        ("odd", ("3.14", "3.11")),
        ("3.15", ("3.11", "3.14", "3.15")),
        ("3.15", ("3.14", "3.11", "3.15")),
    }


@pytest.mark.parametrize("commit", "abcdefgh")
def test_ci_runs_the_fast_and_introspection_tests_on_both_versions_and_the_rest_on_one(commit):
    sample, parts = ci_on_versions(commit)
    (other,) = sample.others
    on_both = sorted(each.name for each in TESTS[:2] + INTROSPECTION)
    assert names_on(other, parts) == names_on(other, parts, Stage.MANDATORY) == on_both
    assert names_on(sample.main, parts, Stage.MANDATORY) == sorted([*on_both, TESTS[-1].name])
    everything = plan.all_tier(collected_on(sample.main), [])
    assert names_on(sample.main, parts) == names_on(sample.main, everything)
    on_platform = sorted(each.name for each in INTROSPECTION) * (sample.platform == "3.15")
    assert names_on("3.15", parts) == names_on("3.15", parts, Stage.PLATFORM) == on_platform
    commands = ["scripts/check --static", f"scripts/test --platforms {sample.platform}"]
    assert names_on("", parts) == commands


def test_all_runs_only_the_introspection_tests_on_the_version_of_a_platform():
    parts = plan.all_tier(TESTS, PLATFORMS, collected_on("3.15"))
    assert names_on("3.15", parts) == sorted(each.name for each in INTROSPECTION)
    assert names_on("", parts) == names_on("", plan.all_tier(TESTS, PLATFORMS))


def test_the_cases_of_a_part_agree_in_how_they_run():
    for part in ci_on_versions("a")[1]:
        kinds = {(c.folder, c.limits, c.python, "network" in c.markers) for c in part.cases}
        assert len(kinds) == 1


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
