"""The tests of tests/cluster/test_served.py that need zray's internals."""

import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zray
from tests.cluster.serving import NAMESPACE, Program
from tests.cluster.test_served import SERVE, got, prices, program, quoted
from tests.knobs import shrunk
from tests.leases import DEFAULT_LEASE_S
from zray import errors
from zray.client import global_state
from zray.testing import Cluster

__all__ = ["prices", "program"]  # Fixtures.


class Opened:
    """Creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return Path.touch, (self.path,)


@pytest.mark.quick
def test_a_data_only_object_unpickles_nothing(program: Program, tmp_path: Path) -> None:
    assert program.do("embedded.serve('data', Prices(), data_only=True) and None") == "None"
    prices = zray.get_actor("data", namespace=NAMESPACE)
    assert got(prices.quote.remote("tea")) == 3.5
    assert got(prices.nbytes.remote(array=np.zeros(1000))) == 8000
    assert got(quoted.remote(prices)) == 3.5, (
        "a handle that was passed to a task also sends plain data"
    )
    opened = tmp_path / "opened"
    with pytest.raises(errors.SerializationError, match="only data can be sent here"):
        prices.quote.remote(Opened(opened))
    runtime, sent = global_state.runtime(), pickle.dumps((Opened(opened),))
    retries = prices.quote.options(retry_exceptions=[KeyError])._call_name
    for name, arguments in (("quote", sent), (retries, sent), ("__ray_call__", sent)):
        number = runtime.actors.call_encoded(prices._route, name, 1, arguments, None, 0)
        with pytest.raises(errors.SecurityError, match="data only"):
            got(zray.ObjectRef(runtime, number))
    assert not opened.exists()


def test_a_served_object_rejects_ray_call_and_private_attributes(prices: Any) -> None:
    with pytest.raises(errors.SecurityError, match="__ray_call__"):
        got(prices.__ray_call__.remote(lambda value: value.table))
    runtime = global_state.runtime()
    for name in ("_hidden", "__init__", "table"):
        number = runtime.actors.call_encoded(prices._route, name, 1, pickle.dumps(()), None, 0)
        with pytest.raises(errors.SecurityError, match=name):
            got(zray.ObjectRef(runtime, number))


@pytest.mark.usefixtures("own_nodes")
def test_a_program_that_kills_its_own_served_object_confirms_the_kill() -> None:
    """Otherwise the node and the program would wait for each other until the timeout."""
    with (
        shrunk({"brokers.actor_manager.termination.CONFIRM_TIMEOUT_S": 600.0}),
        Cluster(lease_s=DEFAULT_LEASE_S) as one,
    ):
        own = Program(one.add_node().directory)
        kill = "zray.kill(zray.get_actor('prices', namespace=NAMESPACE))"
        try:
            assert own.do(SERVE) == own.do(kill) == own.do(f"{SERVE} or {kill}") == "None"
        finally:
            own.close()
