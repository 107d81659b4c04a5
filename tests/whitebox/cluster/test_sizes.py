"""The tests of tests/cluster/test_sizes.py that need zray's internals."""

import pytest

import zray
from tests.cluster.test_sizes import task
from zray.protocol import messages
from zray.protocol.limits import CHANNEL_MESSAGE_BYTES_MAX

pytestmark = pytest.mark.usefixtures("node")


@pytest.mark.slow
def test_an_oversized_request_is_rejected_before_it_is_sent() -> None:
    runtime = zray.client.global_state.runtime()
    with pytest.raises(zray.exceptions.LocalProtocolError, match="INSPECT has"):
        runtime.rpc.request(messages.Inspect("x" * CHANNEL_MESSAGE_BYTES_MAX, {}))
    assert zray.get(task.remote(), timeout=20) == 1
