"""Calls over direct links that break, stall, or lose one of their processes or nodes."""

import contextlib
from functools import partial

import pytest

import zray
from tests.sim import programs
from tests.sim.programs import Log, near
from tests.sim.scenario import scenario, simulate_script
from tests.tiers import sweep
from zray import errors

pytestmark = [pytest.mark.sim, pytest.mark.slow]

STORED_BYTES = 2_000_000


@zray.remote(num_cpus=0)
class Peer:
    """Calls another actor, or is called by one."""

    def __init__(self):
        self.rows = []

    def run(self, function, *arguments):
        return function(*arguments)

    def add(self, row):
        self.rows.append(row)
        programs.note(row)
        return row

    def count(self, stop):
        yield from range(stop)

    def all(self):
        return self.rows


def take_link(call):
    """Repeat a call until it and its reply have taken a direct link."""
    coverage = programs.coverage()
    for _ in range(100):
        before = coverage["direct link: message"]
        zray.get(call())
        if coverage["direct link: message"] == before + 2:
            return
        programs.sleep(0.01)
    raise AssertionError("the calls take the relay")


@contextlib.contextmanager
def linked(cluster, *, has_third_owner=False):
    """Make the test a driver that has a link to an actor. Yields their nodes and the actor.

    Args:
        has_third_owner: a third node owns the actor, so that it survives if the two part.
    """
    cluster.use_links("eager")
    head, far = cluster.start(), cluster.start()
    home = cluster.start() if has_third_owner else head
    detached = Peer.options(name="peer", lifetime="detached", **near(far, soft=False))
    cluster.result(cluster.run(head, lambda: zray.get(detached.remote().all.remote())))
    with cluster.driver(home):
        peer = zray.get_actor("peer")
        take_link(peer.all.remote)
        yield home, far, peer
        with contextlib.suppress(errors.ActorDiedError):
            zray.kill(peer)


def send_now(method, *arguments):
    ref = method.remote(*arguments)
    zray.wait([ref], timeout=0.1)
    return ref


@scenario
def test_calls_on_a_link_need_neither_node(cluster):
    with linked(cluster) as (home, far, peer):
        cluster.stall(home, 1.0)
        cluster.stall(far, 1.0)
        assert zray.get(peer.add.remote(1), timeout=0.9) == 1


@scenario
def test_a_blocked_port_delays_no_call(cluster):
    cluster.use_links("blocked")
    head, far = cluster.start(), cluster.start()
    with cluster.driver(head):
        log = Log.options(**near(far, soft=False)).remote()
        zray.get(log.all.remote())
        while not head.cluster.direct_links.statistics()["blocked"]:
            zray.get(log.add.remote(seconds=0.5), timeout=1.5)


@pytest.mark.parametrize("rpc", ["one-way", "request"])
@scenario
def test_a_call_after_an_rpc_waits_for_the_node(cluster, rpc):
    with linked(cluster) as (home, _far, peer):
        if rpc == "request":
            zray.cluster_resources()
        cluster.stall(home, 1.0)
        refs = [zray.put(1)] if rpc == "one-way" else []
        sent = [send_now(peer.run, len, refs), send_now(peer.add, "later")]
        assert not zray.wait(sent, timeout=0.3)[0]
        assert zray.get(sent) == [len(refs), "later"]


@scenario
def test_a_stalled_link_delays_a_call_by_a_few_ticks(cluster):
    with linked(cluster) as (_home, _far, peer):
        cluster.break_direct_links("black hole")
        assert zray.get(peer.add.remote(1), timeout=3) == 1
        assert zray.get(peer.add.remote(2), timeout=0.9) == 2


def leave_after(note):
    programs.await_note(note)
    zray.actor.exit_actor()


@pytest.mark.parametrize("end", ["exit", "crash"])
@scenario
def test_the_notice_of_a_death_follows_the_replies_on_a_stalled_link(cluster, end):
    with linked(cluster) as (_home, _far, peer):
        worker = cluster.worker(zray.get(peer.run.remote(programs.getpid)))
        take_link(peer.all.remote)
        reply = send_now(peer.run, programs.await_note, "go")
        if end == "exit":
            send_now(peer.run, leave_after, "exit")
        cluster.break_direct_links("black hole")
        programs.note("go")
        cluster.run_until(cluster.world.order_oracle.undelivered)
        if end == "exit":
            programs.note("exit")
        else:
            cluster.kill(worker)
        assert zray.get(reply) is None


@scenario
def test_a_cancel_has_the_node_resend_its_call_at_once(cluster):
    with linked(cluster) as (home, _far, peer):
        cluster.break_direct_links("black hole")
        ref = send_now(peer.add, "sent")
        before = home.cluster.direct_links.resent
        zray.cancel(ref)
        # The node would notice the stall only after a whole tick.
        cluster.run_until(lambda: home.cluster.direct_links.resent > before, timeout_s=0.2)


@scenario
def test_a_node_that_loses_another_cuts_their_links_at_once(cluster):
    with linked(cluster, has_third_owner=True) as (home, far, peer):
        sockets = cluster.world.direct_links.sockets[:]
        cluster.break_direct_links("black hole")
        lost = send_now(peer.add, 1)
        cluster.end_link(home, far)
        cluster.run_until(lambda: all(any(e.cluster.members.losses.values()) for e in (home, far)))
        assert all(each.has_eof for each in sockets)
        assert zray.get(lost, timeout=5) == 1
        for node in (home, far):
            ends = node.cluster.direct_links.by_process
            cluster.run_until(lambda ends=ends: not ends, timeout_s=1)


@scenario
def test_a_reply_after_a_rejoin_takes_the_relay_before_its_worker_has_read_the_end(cluster):
    with linked(cluster, has_third_owner=True) as (home, far, peer):
        worker = cluster.worker(zray.get(peer.run.remote(programs.getpid)))
        take_link(peer.all.remote)
        ref = send_now(peer.run, programs.await_note, "go")
        worker.stopped = True
        cluster.end_link(home, far)
        cluster.run_until(lambda: any(far.cluster.members.losses.values()))
        cluster.run_until(lambda: home.node_id in far.cluster.members)
        programs.note("go")
        cluster.sleep(0.5)
        worker.resume()
        zray.get(ref)
        assert cluster.world.order_oracle.lost == 0


@scenario
def test_an_idle_link_closes_and_a_later_call_opens_another(cluster):
    with linked(cluster) as (home, far, peer):
        links = home.cluster.direct_links, far.cluster.direct_links
        cluster.run_until(lambda: not links[1].by_process)
        assert not links[0].statistics()["open"]
        take_link(peer.all.remote)
        assert [each.statistics()["open"] for each in links] == [1, 1]


# -- a fault at every event ----------------------------------------------------------------------

STRIDE = 64
ROWS = [0, 1, 2, STORED_BYTES, 3, 4]


def converse(callee, may_lose_items):
    take_link(callee.all.remote)
    programs.note("begins")
    assert zray.get([send_now(callee.add, 0), callee.add.remote(1), callee.add.remote(2)])
    stored = callee.run.remote(len, zray.put(bytes(STORED_BYTES)))
    assert zray.get(callee.add.remote(stored)) == STORED_BYTES
    items = callee.count.options(num_returns="streaming").remote(3)
    with contextlib.suppress(*[errors.ActorUnavailableError] * may_lose_items):
        assert [*map(zray.get, items)] == [0, 1, 2]
    blocker = callee.run.remote(programs.await_note, "cancelled")
    cancelled = callee.add.remote("never")
    zray.wait([cancelled], timeout=0.001)
    zray.cancel(cancelled)
    zray.wait([cancelled], timeout=3)
    programs.note("cancelled")
    zray.get([blocker, callee.add.remote(3), callee.add.remote(4)])
    programs.note("ends")
    with pytest.raises(errors.TaskCancelledError):
        zray.get(cancelled)


def break_at(cluster, fault, event, was_reached):
    def inject():
        was_reached.append("ends" not in cluster.notes)
        if fault == "node loss":
            cluster.world.loss_oracle.exposed |= {one.node_id, other.node_id}
            one.break_links(other.node_id)
        elif fault in pids:
            cluster.worker(pids[fault]).crash("FAULT")
        else:
            cluster.world.direct_links.break_all(fault)

    cluster.use_links("eager")
    head, one, other = (cluster.start() for _ in range(3))
    with cluster.driver(head):
        caller, callee = (Peer.options(**near(each, soft=False)).remote() for each in (one, other))
        pids = {
            "kill caller": zray.get(caller.run.remote(programs.getpid)),
            "kill callee": zray.get(callee.run.remote(programs.getpid)),
        }
        cluster.at_event(event, inject, after_note="begins")
        try:
            zray.get(caller.run.remote(converse, callee, fault == "node loss"))
        except errors.ActorDiedError, errors.TaskError:
            if fault not in pids:
                raise
        rows = [each for each in cluster.notes if isinstance(each, int) or each == "never"]
        assert rows == ROWS[: len(rows) if fault in pids else None]
        if fault != "node loss":
            cluster.run_until(lambda: not cluster.world.order_oracle.undelivered(), 3)
        programs.note("cancelled")


@pytest.mark.parametrize(
    "fault", ["reset", "black hole", "kill caller", "kill callee", "node loss"]
)
@pytest.mark.parametrize("first", sweep(range(STRIDE), in_ci=1))
def test_a_fault_at_any_event_of_a_conversation_loses_and_repeats_nothing(request, fault, first):
    seed = request.config.getoption("--seed") or 0
    was_reached = [True]
    event = first
    while was_reached.pop():
        script = partial(break_at, fault=fault, event=event, was_reached=was_reached)
        command = f"scripts/test '{request.node.nodeid}' --long --seed {seed}  # event {event}"
        simulate_script(script, seed, command, tiny=False)
        event += STRIDE
    assert event > 100
