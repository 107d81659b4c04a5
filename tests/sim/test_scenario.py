"""The harness of the scenarios ends on Ctrl-C."""

import gc
import signal
import weakref

import pytest

import zray
from tests.sim.programs import Log, call, near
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


def test_the_cached_variants_of_remote_code_keep_no_earlier_run_alive():
    def script(cluster):
        node = cluster.start()
        with cluster.driver(node):
            zray.get(call.options(**near(node)).remote(int))
            zray.get(Log.options(name=f"log-{cluster.world.seed}").remote().__ray_ready__.remote())

    first = weakref.ref(simulate_script(script, 1, "", tiny=False))
    simulate_script(script, 2, "", tiny=False)  # The last run stays, with the exported code.
    gc.collect()
    assert first() is None
