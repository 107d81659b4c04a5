"""A checkpoint has only the changes of the ledger, and a restart still finds all of it."""

import pytest

import zray
from tests.sim import programs
from tests.sim.programs import ON_SLOT, SLOT
from tests.sim.scenario import scenario
from zray.actors.keyed import stored_refs
from zray.actors.recovery import checkpointer
from zray.journal.checkpoints import unpack_checkpoint
from zray.journal.journal import Journal
from zray.journal.journal_reader import CHECKPOINT

pytestmark = pytest.mark.sim

COUNT, CANCELLED = 24, 13
FORMS = ("one-way", "kept", "nested", "pending argument")


class Mailer:
    def __init__(self):
        self.sent = []

    def send(self, letter):
        number = zray.get(letter[0]) if isinstance(letter, list) else letter
        programs.await_note(("may send", number))
        self.sent.append(number)
        return -number

    def all(self):
        return self.sent


def render(number):
    programs.await_note("may render")
    return number


class Sender:
    def __init__(self, _key=None):
        self.receipts, self.visits, self.rings = {}, 0, []

    def post(self, mailer, number):
        form, letter = FORMS[number % len(FORMS)], number
        if form == "nested":
            letter = [zray.put(number)]
        elif form == "pending argument":
            letter = programs.call.remote(render, number)
        receipt = mailer.send.remote(letter)
        if form == "kept":
            self.receipts[number] = receipt

    def cancel(self, number):
        zray.cancel(self.receipts[number])
        zray.wait([self.receipts.pop(number)])

    def set_alarm(self, number, after_s):
        me = zray.get_runtime_context().current_actor
        self.receipts["alarm", number] = me.ring.options(after=after_s).remote(number)

    def stop_alarm(self, number):
        zray.cancel(self.receipts.pop(("alarm", number)))

    def ring(self, number):
        self.rings.append(number)

    def visit(self):
        self.visits += 1
        return programs.getpid(), programs.here()

    def collect(self):
        return {number: zray.get(ref) for number, ref in self.receipts.items()}

    def rung(self):
        return self.rings


def create(cls, kind, **options):
    options |= {"name": cls.__name__, "namespace": "tests", "durable": True, "num_cpus": 0}
    if kind == "key":
        return zray.KeyedActors(cls, shards=1, **options)["key"]
    options |= {"recovery": kind, "lifetime": "detached", "get_if_exists": True}
    checkpoints = {"checkpoint_every": 3} if kind == "replay" else {}
    return zray.remote(cls).options(**options, **checkpoints).remote()


@pytest.fixture
def headers(monkeypatch):
    """Return a list that gets the format and the header of each checkpoint."""
    written, append = [], Journal.append

    def note(journal, kind, data):
        if kind == CHECKPOINT:
            written.append((data[0], unpack_checkpoint(data)[0]))
        return append(journal, kind, data)

    monkeypatch.setattr(Journal, "append", note)
    monkeypatch.setattr(stored_refs, "_LIVE_MAX", 2)
    return written


def allow(numbers):
    for number in numbers:
        programs.note(("may send", number))


def post_all(cluster, sender, mailer):
    """Leave a backlog of which a part has been answered, and one call has been cancelled."""
    for number in range(COUNT):
        zray.get(sender.post.remote(mailer, number))
    zray.get(sender.cancel.remote(CANCELLED))
    allow(range(3))
    cluster.sleep(0.5)
    zray.get(sender.visit.remote())
    programs.note("may render")
    allow(range(3, 9))
    cluster.sleep(0.5)
    return zray.get(sender.visit.remote())


def assert_sent_once_in_order(cluster, sender, mailer):
    allow(range(COUNT))
    expected = [number for number in range(COUNT) if number != CANCELLED]
    cluster.run_until(lambda: COUNT - 1 in zray.get(mailer.all.remote()))
    assert zray.get(mailer.all.remote()) == expected
    kept = {number: -number for number in expected if FORMS[number % len(FORMS)] == "kept"}
    assert zray.get(sender.collect.remote()) == kept


KINDS = pytest.mark.parametrize("kind", ["state", "replay", "key"])


@KINDS
@pytest.mark.parametrize("fault", ["worker", "node"])
@scenario
def test_a_restart_sends_the_unanswered_calls_once_in_order(cluster, headers, kind, fault):
    head, _first, _second = cluster.start(2), cluster.start(1, SLOT), cluster.start(1, SLOT)
    with cluster.driver(head):
        mailer = create(Mailer, "state", **programs.near(head))
        sender = create(Sender, kind, survives="node", **ON_SLOT)
        pid, node = post_all(cluster, sender, mailer)
        assert any(header.removed for _format, header in headers)
        cluster.kill(cluster.worker(pid) if fault == "worker" else cluster.node(node))
        pid, _node = zray.get(sender.visit.remote())
        allow(range(9, 12))
        cluster.sleep(0.5)
        cluster.kill(cluster.worker(zray.get(sender.visit.remote())[0]))
        assert_sent_once_in_order(cluster, sender, mailer)


@KINDS
@pytest.mark.parametrize("stale_bytes", [1 << 20, 1], ids=["one start", "moving start"])
@scenario
def test_a_later_run_sends_them_too(cluster, headers, monkeypatch, kind, stale_bytes):
    monkeypatch.setattr(checkpointer, "_STALE_BYTES", stale_bytes)
    with cluster.driver(head := cluster.start(2)):
        post_all(cluster, create(Sender, kind), create(Mailer, "state"))
        cluster.kill(head)
    assert kind != "key" or any(header.references for _format, header in headers)
    with cluster.driver(cluster.restart(head)):
        assert_sent_once_in_order(cluster, create(Sender, kind), create(Mailer, "state"))


@scenario
def test_the_timers_of_a_single_actor_fire_once_through_restarts(cluster, headers):
    with cluster.driver(cluster.start(2)):
        sender = create(Sender, "state")
        for number in range(10):
            zray.get(sender.set_alarm.remote(number, 1.0 + number))
        assert max(len(header.timers) for _format, header in headers) == 1
        zray.get(sender.stop_alarm.remote(6))
        for _ in range(3):
            cluster.sleep(2.5)
            cluster.kill(cluster.worker(zray.get(sender.visit.remote())[0]))
        cluster.sleep(5)
        assert zray.get(sender.rung.remote()) == [0, 1, 2, 3, 4, 5, 7, 8, 9]


class Holder:
    def start(self):
        self.held = programs.call.remote(note_and_wait)

    def drop(self):
        self.held = None

    def pid(self):
        return programs.getpid()


def note_and_wait():
    programs.note("started")
    programs.await_note("never")


@scenario
def test_a_restart_repeats_a_task_only_while_the_state_refers_to_it(cluster):
    with cluster.driver(cluster.start(2)):
        holder = create(Holder, "state")
        zray.get(holder.start.remote())
        for method, starts in ((holder.pid, 2), (holder.drop, 2)):
            cluster.sleep(1)
            zray.get(method.remote())
            cluster.kill(cluster.worker(zray.get(holder.pid.remote())))
            cluster.sleep(2)
            assert cluster.notes.count("started") == starts
        programs.note("never")
