"""The calls that wait for the lookup of an actor's name get the error of a failed lookup."""

import pytest

import zray
from tests.sim.programs import Log
from tests.sim.scenario import scenario
from zray.client.resolver import Resolver
from zray.errors import InternalError

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@scenario
def test_a_call_to_a_durable_actor_fails_with_the_error_of_its_lookup(cluster, monkeypatch):
    def fail(_routes, _route):
        raise InternalError("the lookup has failed")

    with cluster.driver(cluster.start()):
        log = Log.options(name="log", recovery="state", durable=True, lifetime="detached").remote()
        assert zray.get(log.add.remote()) == 0
        zray.kill(log)
        monkeypatch.setattr(Resolver, "resolve", fail)
        with pytest.raises(InternalError, match="the lookup has failed"):
            zray.get(log.add.remote(), timeout=30)
