"""An actor whose planned stop is called off after __zray_stop__ starts its work again."""

import threading
import time

import pytest

from tests.cluster.test_stop_hook import ROWS, Joining, Stopping, create, get, pairs
from tests.waiting import wait_until
from zray.client import global_state
from zray.protocol.messages import Quiesce

pytestmark = pytest.mark.slow


def stop_and_call_off(actor, is_released, done):
    """Act as the node: poll until the hook has run, then release the hold or let it expire."""
    runtime = global_state.runtime()
    gate, handler = actor.gate, runtime.connection.control_handlers[Quiesce]

    def send(request):
        with runtime.lock:
            runtime.timers.set_alarm(lambda: handler(request), time.monotonic())
        return gate.is_set()

    def poll():
        wait_until(lambda: send(Quiesce(b"round", hold_s=0.5, stop_s=10.0)))
        if is_released:
            send(Quiesce(b"", hold_s=0.0))
        done.touch()

    threading.Thread(target=poll, name="zray-poll", daemon=True).start()


@pytest.mark.parametrize("is_released", [True, False], ids=["released", "expired"])
@pytest.mark.parametrize(("cls", "kind"), pairs(Stopping, Joining))
def test_the_work_takes_items_again(node, tmp_path, cls, kind, is_released):
    _target, actor = create(cls, kind)
    get(actor.add.remote(ROWS))
    get(actor.__ray_call__.remote(stop_and_call_off, is_released, tmp_path / "done"))
    wait_until((tmp_path / "done").exists)
    assert get(actor.read.remote()) == ROWS
    get(actor.add.remote(ROWS))
    get(actor.open.remote())
    wait_until(lambda: get(actor.read.remote()) == ROWS * 2)
