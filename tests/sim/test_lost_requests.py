"""A cancel, a deletion and a kill take full effect, although a link or an actor has ended."""

import pytest

import zray
from tests.sim.programs import Log, await_note, near, note
from tests.sim.scenario import scenario
from tests.sim.test_silent_losses import poll
from zray.topics.stored_subscriptions import ChangeQueue

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.parametrize("is_linked", [True, False])
@scenario
def test_the_cancel_of_a_borrowed_ref_outlasts_its_link(cluster, is_linked):
    class Submitter:
        def submit(self):
            self.ref = zray.remote(**place)(poll).remote()
            return [self.ref]

        def has_ended(self):
            return bool(zray.wait([self.ref], timeout=20)[0])

    _head, home, away = (cluster.start(2) for _ in range(3))
    place = near(away)
    with cluster.driver(away):
        zray.remote(Submitter).options(name="submitter", lifetime="detached", **place).remote()
    with cluster.driver(home):
        submitter = zray.get_actor("submitter")
        (ref,) = zray.get(submitter.submit.remote())
        await_note("started")
        cluster.partition(away, home)
        if is_linked:
            zray.cancel(ref)
            cluster.sleep(0.5)
        cluster.end_link(away, home)
        cluster.end_link(home, away)
        if not is_linked:
            cluster.sleep(0.1)
            zray.cancel(ref)
            cluster.sleep(0.1)
        cluster.heal()
        cluster.sleep(5)
        assert zray.get(submitter.has_ended.remote())


@scenario
def test_the_cancel_of_a_remote_drivers_ref_outlasts_its_link(cluster):
    def cancel_later(refs):
        note("borrowed")
        await_note("cut")
        zray.cancel(refs[0])

    head, away = cluster.start(2), cluster.start(2)
    laptop = cluster.remote(head, away)
    with cluster.driver(laptop):
        ref = zray.remote(**near(head))(poll).remote()
        await_note("started")
        _canceller = zray.remote(max_retries=0, **near(away))(cancel_later).remote([ref])
        await_note("borrowed")
        cluster.partition(away, laptop)
        note("cut")
        cluster.sleep(0.5)
        cluster.end_link(away, laptop)
        cluster.end_link(laptop, away)
        cluster.heal()
        assert zray.wait([ref], timeout=20)[0]


@scenario
def test_an_unused_copy_of_a_handle_deletes_the_state_of_an_ended_group(cluster):
    def create():
        options = {"name": "logs", "lifetime": "detached", "recovery": "state", "durable": True}
        return zray.ActorGroup(Log, 2, **options)

    with cluster.driver(cluster.start(2)):
        group = create()
        zray.get(group.all.add.remote("deleted"))
        copy = zray.get(zray.put(group))
        zray.kill(group)
        zray.kill(copy, delete_state=True)
        assert zray.get(create().all.all.remote()) == [[], []]


@pytest.mark.parametrize("is_away", [False, True])
@scenario
def test_a_queued_change_of_a_subscription_ends_with_its_actor(cluster, is_away):
    head, runner = cluster.start(), cluster.start()
    with cluster.driver(head):
        options = {"name": "log", "lifetime": "detached", "recovery": "state", **near(runner)}
        log = Log.options(**options).remote()
        zray.get(log.add.remote())
        log.add.remote("busy", 60)
        zray.topic("news").subscribe(log.add)
        queue = ChangeQueue(log._runtime, log._route.identity)
        if is_away:
            cluster.kill(runner)
            cluster.sleep(10)
        assert queue.read()
        zray.kill(log)
        cluster.run_until(lambda: not queue.read(), 5)
