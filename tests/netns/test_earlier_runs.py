"""The errors and warnings about an earlier run reach a driver on another host."""

import pytest

from tests.cluster.test_earlier_runs import LEARNER, LISTENER

pytestmark = pytest.mark.timeout(240)


@pytest.fixture
def laptop(hosts):
    head, laptop = map(hosts.add, ("head", "laptop"))
    head.start_head()
    laptop.connect(head)
    return laptop


def test_a_remote_driver_is_refused_other_arguments(laptop):
    outputs = [laptop.python(LEARNER, "single", rate).wait() for rate in ("0.1", "0.5", "0.1")]
    assert "creation: rate. Add get_if_exists=True" in outputs[1]
    assert [each.splitlines()[-1] for each in outputs[::2]] == ["0.1", "0.1"]


@pytest.mark.parametrize("kind", ["single", "keys"])
def test_a_remote_driver_hears_of_a_kept_prefix(laptop, kind):
    outputs = [laptop.python(LISTENER, kind, prefix).wait() for prefix in ("EUR", "USD", "USD")]
    assert [each.count("keeps the subscriptions of an earlier run") for each in outputs] == [
        0,
        1,
        0,
    ]
