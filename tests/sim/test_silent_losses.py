"""The end of a link or a node loses no cancellation, output or group member in silence."""

import asyncio
from unittest.mock import MagicMock

import pytest

import zray
from tests.sim.programs import Log, await_note, call, near, note, sleep
from tests.sim.scenario import scenario
from zray.brokers.telemetry.remote_output import RemoteOutput

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def poll(_self=None):
    note("started")
    while not zray.get_runtime_context().is_canceled():
        sleep(0.05)


class Poller:
    poll = poll


@pytest.mark.parametrize("kind", ["call", "task"])
@scenario
def test_a_cancel_outlasts_its_link(cluster, kind):
    host, home, away = (cluster.start(2) for _ in range(3))
    with cluster.driver(host):
        zray.remote(Poller).options(
            name="poller", namespace="n", lifetime="detached", **near(away)
        ).remote().__ray_ready__.remote().result()
    with cluster.driver(home):
        method = zray.get_actor("poller", "n").poll
        ref = (method if kind == "call" else zray.remote(**near(away))(poll)).remote()
        await_note("started")
        cluster.partition(away, home)
        zray.cancel(ref)
        cluster.sleep(0.5)
        cluster.end_link(away, home)
        cluster.end_link(home, away)
        cluster.heal()
        assert zray.wait([ref], timeout=30)[0]


@pytest.mark.parametrize("way", ["drain", "kill"])
@scenario
def test_a_group_reports_the_members_that_end_with_its_creators_node(cluster, caplog, way):
    caplog.clear()
    home, creator = cluster.start(2), cluster.start(2)

    def create():
        zray.ActorGroup(Log, 1, name="logs", lifetime="detached").add.remote("a").result()

    with cluster.driver(home):
        zray.get(call.options(**near(creator)).remote(create))
        cluster.successor_of(creator)
        cluster.sleep(1)
        getattr(cluster, way)(creator)
        cluster.sleep(20)
        assert zray.get(zray.get_actor("logs")[0].all.remote()) == []
    assert "of group 'logs'" in caplog.text


def test_an_exiting_driver_hears_of_a_link_that_ends_before_its_last_lines():
    cluster = MagicMock()
    cluster.loop.configure_mock(now=0.0, spawn=asyncio.ensure_future, sleep=asyncio.sleep)
    cluster.members.__contains__.return_value = True
    cluster.members.request.side_effect = zray.errors.ClusterError("the link has ended")
    output = RemoteOutput(cluster, MagicMock())
    asyncio.run(output._on_probe(b"node", None))
    assert asyncio.run(output.fetch_rest("00")) == [b"node"]
