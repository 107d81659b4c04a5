"""The harness of the scenarios ends on Ctrl-C."""

import signal

import pytest

import zray
from tests.sim.programs import call
from tests.sim.scenario import simulate_script

pytestmark = pytest.mark.sim


def press_ctrl_c():
    signal.raise_signal(signal.SIGINT)


def test_ctrl_c_ends_the_run_although_a_simulated_worker_is_running():
    def script(cluster):
        with cluster.driver(cluster.start()):
            zray.wait([call.remote(press_ctrl_c)])

    handler = signal.getsignal(signal.SIGINT)
    with pytest.raises(KeyboardInterrupt):
        simulate_script(script, 0, "", tiny=False)
    assert signal.getsignal(signal.SIGINT) is handler
