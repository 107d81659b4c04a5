"""A short soak test. scripts/soak runs a long one, whose warm-up fills every cache."""

import pytest

from tests.soak import __main__ as soak
from tests.soak.growth import Curve
from tests.soak.operations import OPERATIONS
from tests.soak.visitors import VISITS


@pytest.mark.no_retry
@pytest.mark.timeout(400)
def test_every_operation_is_right_and_leaves_no_descriptor_or_thread(own_nodes, no_leaks):
    samples, counts = soak.run(rounds=2 * len(VISITS))
    assert counts.keys() == OPERATIONS.keys() | VISITS.keys()
    # Idle workers and their connections stay for a minute, so a leak must exceed those.
    for (name, unit), rows in samples.items():
        values = [value for _at, value in rows]
        if unit in ("descriptors", "threads"):
            assert min(values[-3:]) <= max(values[: len(VISITS)]) * 1.25 + 5, (name, unit, values)


def test_a_sawtooth_is_flat_and_a_slope_is_not():
    sawtooth = [50 + step % 10 for step in range(90)]
    assert Curve("node", "MiB of memory", sawtooth).is_flat
    rising = [value + step / 20 for step, value in enumerate(sawtooth)]
    assert not Curve("node", "MiB of memory", rising).is_flat
