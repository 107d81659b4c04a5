"""Each feature of actors works on each kind, in each mode and from each caller, or is refused.

A run covers all pairs of these, and --every-combination runs the whole product.
docs/reference/combinations.md is generated from the same tables.
"""

import pytest

from tests.behaviour.combinations import all_pairs, product
from tests.behaviour.features import FEATURES
from tests.behaviour.kinds import KINDS, SERVED, Case, get
from zray import errors

pytestmark = pytest.mark.cluster


def pytest_generate_tests(metafunc):
    chosen = product() if metafunc.config.getoption("--every-combination") else all_pairs()
    cases = [
        pytest.param(each, marks=() if each.caller == "local" else pytest.mark.slow)
        for each in sorted(chosen)
    ]
    metafunc.parametrize("combination", cases, ids=_id_of)


def _id_of(combination):
    caller, feature, kind, mode = combination
    words = caller, FEATURES[feature].check.__name__, kind, mode
    return "-".join(words).replace(" ", "_")


def _set_up(case, feature):
    case.create(feature.options, batches=feature.has_batches, classes=feature.classes)
    case.attached = feature.attach and feature.attach(case)


def test_it_works_or_is_refused(combination, connect, tmp_path):
    connect(combination.caller)
    feature = FEATURES[combination.feature]
    with Case(combination.kind, combination.mode, combination.caller, tmp_path) as case:
        if not combination.conflicts():
            _set_up(case, feature)
            feature.check(case, case.actor)
            # Recovery would hide a crash of the worker from the check.
            assert feature.ends_incarnation or not get(case.actor.was_restarted.remote())
        elif feature.refusal and case.mode in KINDS[case.kind].modes:
            with pytest.raises(errors.UserError, match=feature.refusal):
                _set_up(case, feature)
        elif case.kind in SERVED:  # serve() has no parameters for the options of actors.
            refusal = "unexpected keyword argument|runs in an embedding program"
            with pytest.raises((TypeError, errors.SecurityError), match=refusal):
                _set_up(case, feature)
        else:
            with pytest.raises((errors.OptionError, errors.UpgradeError)):
                _set_up(case, feature)
