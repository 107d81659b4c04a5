"""Tests that an overloaded actor keeps answering a caller on another node."""

import pytest

from tests.cluster.test_overload import Async, Plain, actor, overload

pytestmark = [pytest.mark.usefixtures("two_nodes"), pytest.mark.slow]


@pytest.mark.parametrize(("cls", "method"), [(Plain, "work"), (Async, "block")])
def test_most_calls_that_a_remote_actor_starts_finish_in_time(cls, method):
    timely, started = overload(actor(cls, resources={"far": 0.1})(), method, 1)
    assert len(timely) > 0.6 * len(started)
