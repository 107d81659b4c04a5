"""A revived actor knows no call numbers, so it must not get a call that may have run."""

import pytest

import zray
from tests.sim import programs
from tests.sim.scenario import scenario
from zray.client import global_state
from zray.protocol import outcome
from zray.protocol.end_reasons import NODE_LOST
from zray.serialization.exceptions import encode_exception

pytestmark = pytest.mark.sim
LOST = outcome.error(encode_exception(zray.errors.ActorDiedError("lost"), where="node"))


class Slow:
    def work(self):
        programs.note("begun")
        programs.sleep(5)


@scenario
def test_a_call_that_awaits_a_restart_fails_if_its_actor_is_lost(cluster):
    with cluster.driver(cluster.start()):
        options = {"name": "slow", "recovery": "state", "durable": True, "lifetime": "detached"}
        actor = zray.remote(Slow).options(**options).remote()
        sent = actor.work.remote()
        programs.await_note("begun")
        runtime, cause = global_state.runtime(), LOST
        with runtime.lock:
            actors = runtime.session.actors
            actors.state_changed(actor._actor_id, "RESTARTING", None, None, 1, cause, -1)
            actors.actor_ended(actor._actor_id, NODE_LOST, cause)
        with pytest.raises(zray.errors.ActorDiedError):
            zray.get(sent, timeout=1)
