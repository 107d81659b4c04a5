"""Random programs with fixed seeds behave on zray as they do on the sequential reference."""

import pytest

from tests import link_modes
from tests.differential import reference
from tests.differential.runner import TIMEOUT_S, Case, differences, run
from tests.differential.values import describe, mutate
from tests.tiers import sweep

CLUSTER_CASES = [Case(seed, nodes=3) for seed in (1, 2, 0)]
"""Their seeds select the three modes of direct links."""
CASES = [*CLUSTER_CASES, Case(seed=1, nodes=1), Case(seed=0, nodes=1), Case(seed=3, nodes=1)]


@pytest.mark.cluster
@pytest.mark.slow
# The program's own time limit must come first, because its report names the step.
@pytest.mark.timeout(5 * TIMEOUT_S)
@pytest.mark.parametrize(
    "case", sweep(CASES, in_ci=3), ids=lambda case: f"seed{case.seed}-nodes{case.nodes}"
)
def test_a_random_program_matches_the_reference(case):
    if case.nodes > 1 and (reason := link_modes.reason_against(case.link_mode)):
        pytest.skip(reason)
    if report := run(case):
        pytest.fail(report, pytrace=False)


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.timeout(5 * TIMEOUT_S)
@pytest.mark.parametrize(
    "kinds",
    ["full_store-after_shutdown", "kept_arguments", "changing_classes", "map_reused_output"],
)
def test_steps_that_release_0_1_got_wrong_match_the_reference(kinds):
    """tests/mutants/values.py reintroduces each of these bugs."""
    if report := run(Case(seed=1, nodes=1, only=tuple(kinds.split("-")))):
        pytest.fail(report, pytrace=False)


def test_the_reference_copies_arguments_and_results():
    value = [bytearray(100_000), 0]
    before = describe(value)
    ref = reference.remote(lambda argument: argument).remote(value)
    mutate(value)
    mutate(reference.get(ref))
    assert describe(value) != before == describe(reference.get(ref))


def test_a_description_shows_aliasing():
    part = [1]
    assert describe([part, part]) != describe([[1], [1]])


@pytest.mark.parametrize("seen", [[], [["call", "2"]], [["call", "1"], ["call", "1"]]])
def test_a_missing_wrong_or_extra_observation_is_a_difference(seen):
    (report,) = differences({"step 0": [["call", "1"]]}, {"step 0": seen})
    assert report.startswith("step 0")
