"""Tests the limits of an embedded session."""

import pytest

import zray
from tests.cluster.programs import double
from tests.waiting import wait_until

pytestmark = pytest.mark.usefixtures("own_nodes")


@pytest.mark.reaches("embedding.embedded._NESTING_MAX", 1)
@pytest.mark.reaches("embedding.embedded._CLOSE_ROUNDS_MAX", 3)
def test_callbacks_that_nest_or_retry_for_ever_are_delayed_or_get_an_error():
    depths, refusals = [], []

    def nest(depth):
        depths.append(depth)
        if depth < 2:
            embedded.callbacks.call_soon(nest, depth + 1)
            embedded.process()
        depths.append(depth)

    def retry(_ref=None):
        try:
            double.options(num_cpus=0).remote(1).add_done_callback(retry)
        except zray.errors.ZrayError as error:
            refusals.append(error)

    with zray.embed("local", num_cpus=1) as embedded:
        embedded.callbacks.call_soon(nest, 0)
        wait_until(lambda: embedded.process() or len(depths) == 6)
        assert depths[:3] == [0, 1, 1]
        retry()
    assert len(refusals) == 1
