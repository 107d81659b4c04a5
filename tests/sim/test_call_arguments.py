"""The stored arguments of a journaled call outlive their sender, or the call has not happened."""

from functools import partial

import pytest

import zray
from tests.sim.programs import (
    ON_SLOT,
    SLOT,
    await_note,
    call,
    getpid,
    near,
    note,
    note_once,
    sleep,
)
from tests.sim.scenario import scenario
from zray.actors.recovery.output_commit import OutputCommit
from zray.actors.recovery.reference_pins import ReferencePins
from zray.util import state

pytestmark = [pytest.mark.sim, pytest.mark.slow]

LARGE = 1 << 20
SIZES = [1, LARGE, 2]
FORMS = {"copied": bytes, "put": lambda size: zray.put(bytes(size))}


class Sizes:
    def __init__(self, _key=None):
        self.sizes = []
        self.refs = []

    def add(self, data):
        self.sizes.append(len(data))

    @zray.method(batch_size=8)
    def add_batch(self, data):
        self.sizes += map(len, data)
        return [None] * len(data)

    def keep(self, refs):
        self.refs += refs

    def kept(self):
        return self.refs

    def all(self):
        return self.sizes + [len(each) for each in zray.get(self.refs)]

    def block(self):
        note("blocked")
        await_note("go on")

    def pid(self):
        return getpid()


def create(kind, **options):
    if kind == "key":
        return zray.KeyedActors(Sizes, name="keys", shards=1, num_cpus=0, **options)["key"]
    return zray.remote(num_cpus=0)(Sizes).options(recovery=kind, **options).remote()


# -- a sender that dies ----------------------------------------------------------------------------


def send_twice(receiver, method, form):
    """Send SIZES and wait to be killed. The retry sends them again, and returns the result."""
    refs = [getattr(receiver, method).remote(FORMS[form](size)) for size in SIZES]
    if note_once("first attempt"):
        zray.wait(refs, timeout=0.5)
        note(("sender", getpid()))
        await_note("never")
    note("go on")
    zray.get(refs)
    return zray.get(receiver.all.remote())


def lose_first_attempt(cluster, receiver, node, method, form, victim):
    receiver.block.remote()
    await_note("blocked")
    result = call.options(**near(node)).remote(send_twice, receiver, method, form)
    notes = cluster.notes
    _name, pid = cluster.run_until(lambda: next((n for n in notes if n[0] == "sender"), None))
    cluster.kill(node if victim == "node" else cluster.worker(pid))
    return zray.get(result)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("method", ["add", "add_batch"])
@pytest.mark.parametrize(
    ("kind", "victim"), [("replay", "node"), ("state", "worker"), ("key", "node")]
)
@scenario
def test_a_retry_runs_the_calls_whose_arguments_have_died_in_their_order(
    cluster, kind, victim, method, form
):
    head, node = cluster.start(1, SLOT), cluster.start()
    with cluster.driver(head):
        receiver = create(kind, **ON_SLOT)
        assert lose_first_attempt(cluster, receiver, node, method, form, victim) == SIZES
        cluster.kill(cluster.worker(zray.get(receiver.pid.remote())))
        assert zray.get(receiver.all.remote()) == SIZES


@scenario
def test_a_refusal_ends_with_its_task_and_slows_no_other_caller(cluster, monkeypatch):
    checked = []
    refusal = ReferencePins._refusal

    def spy(pins, *rest):
        checked.append(pins)
        return refusal(pins, *rest)

    monkeypatch.setattr(ReferencePins, "_refusal", spy)
    head = cluster.start(2)
    with cluster.driver(head):
        receiver = create("state")
        assert lose_first_attempt(cluster, receiver, head, "add", "copied", "worker") == SIZES
        assert len(checked) == 3, "only the two large calls, and the dead sender's last one"
        cluster.run_until(lambda: not checked[0].refusals)


@scenario
def test_a_live_sender_goes_on_after_it_has_passed_a_lost_object(cluster):
    @zray.remote(num_cpus=0, max_retries=0, **ON_SLOT)
    def make():
        return bytes(LARGE)

    def send(receiver):
        ref = make.remote()
        zray.wait([ref], fetch_local=False)
        refs = [receiver.add.remote(ref), receiver.add.remote(b"ab")]
        zray.wait(refs, timeout=0.5)
        note("sent")
        with pytest.raises(zray.errors.ObjectLostError):
            zray.get(refs[0])
        zray.get(refs[1])

    head, node = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        receiver = create("state", **near(head))
        receiver.block.remote()
        result = call.options(**near(head)).remote(send, receiver)
        await_note("sent")
        cluster.kill(node)
        note("go on")
        zray.get(result)
        assert zray.get(receiver.all.remote()) == [2]


# -- a restart from the archive --------------------------------------------------------------------


def create_durable(node):
    options = {"name": "sizes", "lifetime": "detached", "durable": True, "survives": "node"}
    return create("replay", **options, **ON_SLOT, **near(node))


@pytest.mark.parametrize("form", [*FORMS, "batch", "nested"])
@scenario
def test_a_restart_takes_from_the_archive_what_has_died_with_the_node(cluster, monkeypatch, form):
    def send(receiver):
        if form == "nested":
            zray.get(receiver.keep.remote([zray.put(bytes(LARGE))]))
        elif form == "batch":
            zray.get(receiver.add_batch.remote(bytes(LARGE)))
        else:
            zray.get(receiver.add.remote(FORMS[form](LARGE)))

    # The journal reaches its replica, and the objects do not.
    monkeypatch.setattr(OutputCommit, "require_objects", lambda *_: None)
    head, first, _second = cluster.start(), cluster.start(1, SLOT), cluster.start(1, SLOT)
    with cluster.driver(head):
        receiver = create_durable(first)
        zray.get(call.options(**near(first)).remote(send, receiver))
        cluster.kill(first)
        assert zray.get(receiver.all.remote()) == [LARGE]
        cluster.kill(cluster.worker(zray.get(receiver.pid.remote())))
        assert zray.get(receiver.all.remote()) == [LARGE]


@pytest.mark.parametrize("victim", ["worker", "node"])
@scenario
def test_an_object_that_the_cluster_still_has_keeps_its_id(cluster, victim):
    head, first, _second = cluster.start(), cluster.start(1, SLOT), cluster.start(1, SLOT)
    with cluster.driver(head):
        receiver, ref = create_durable(first), zray.put(bytes(LARGE))
        zray.get(receiver.keep.remote([ref]))
        pid = zray.get(receiver.pid.remote())
        cluster.kill(first if victim == "node" else cluster.worker(pid))
        assert zray.get(receiver.kept.remote()) == [ref]


# -- a journaled sender ----------------------------------------------------------------------------


class Forwarder:
    def __init__(self, _key=None):
        self.sent = 0

    def forward(self, receiver):
        receiver.add.remote(bytes(LARGE))
        self.sent += 1

    def await_kills(self, kills):
        """Let the receiver answer, and wait to be killed, in each of the first attempts."""
        note("go on")
        for attempt in range(kills):
            if note_once(("attempt", attempt)):
                sleep(1.0)
                note(("victim", attempt, getpid()))
                sleep(1000.0)
        return self.sent


def victim(cluster, attempt):
    return next((each[2] for each in cluster.notes if each[:2] == ("victim", attempt)), None)


def create_forwarder(kind):
    if kind == "key":
        return zray.KeyedActors(Forwarder, name="forwarders", shards=1, num_cpus=0)["key"]
    return zray.remote(num_cpus=0, recovery=kind, checkpoint_every=1)(Forwarder).remote()


@pytest.mark.parametrize("kind", ["replay", "state", "key"])
@scenario
def test_a_sender_restarts_although_the_call_in_its_checkpoint_has_been_answered(cluster, kind):
    """Regression: the answer freed the call's argument, and the restart could not send it again."""
    with cluster.driver(cluster.start()):
        receiver, sender = create("state"), create_forwarder(kind)
        receiver.block.remote()
        zray.get(sender.forward.remote(receiver))
        result = sender.await_kills.remote(2)
        for attempt in range(2):
            cluster.kill(cluster.worker(cluster.run_until(partial(victim, cluster, attempt))))
        assert (zray.get(result), zray.get(receiver.all.remote())) == (1, [LARGE])


@pytest.mark.parametrize("kind", ["state", "key"])
@scenario
def test_an_idle_sender_frees_the_arguments_of_its_answered_calls(cluster, kind):
    def stored_bytes():
        return sum(each["size_bytes"] or 0 for each in state.list_objects())

    with cluster.driver(cluster.start()):
        receiver, sender = create("state"), create_forwarder(kind)
        receiver.block.remote()
        zray.get(sender.forward.remote(receiver))
        cluster.run_until(lambda: stored_bytes() >= LARGE)  # The reply may overtake the report.
        note("go on")
        cluster.sleep(2.0)
        assert stored_bytes() < LARGE
