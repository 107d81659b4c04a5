"""Actor calls while the link between the caller's node and the actor's node breaks."""

import pytest

import zray
from tests.sim.programs import Log, call, near
from tests.sim.scenario import scenario


@pytest.mark.parametrize("directions", ["to the actor", "to the caller", "both"])
@pytest.mark.parametrize("fault", ["reset", "end_link"])
@scenario
def test_every_call_runs_once_and_gets_its_result(cluster, fault, directions):
    head, host, remote = (cluster.start() for _ in range(3))
    with cluster.driver(head):
        log = Log.options(**near(host)).remote()

        def add_rows():
            return [zray.get(log.add.remote(number, 0.002)) for number in range(40)]

        positions = call.options(**near(remote)).remote(add_rows)
        for count in (5, 20):
            cluster.run_until(lambda count=count: len(zray.get(log.all.remote())) > count)
            if directions != "to the caller":
                getattr(cluster, fault)(remote, host)
            if directions != "to the actor":
                getattr(cluster, fault)(host, remote)
        assert zray.get(positions) == zray.get(log.all.remote()) == list(range(40))
    assert any(host.cluster.members.losses.values()) == (fault == "end_link")
