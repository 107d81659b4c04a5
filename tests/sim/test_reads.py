"""Calls that change nothing write nothing, and concurrent calls share commits, through faults."""

import random
from contextlib import contextmanager
from pathlib import Path

import pytest

import zray
from tests.sim import programs
from tests.sim.crash_points import SHARD_POINTS
from tests.sim.scenario import scenario
from zray import errors
from zray.actors.keyed import activations, recent_rows
from zray.actors.recovery import checkpointer
from zray.brokers.journals import journal_replication
from zray.journal.durable_journal import DurableJournal

pytestmark = pytest.mark.sim

KINDS = pytest.mark.parametrize("kind", ["state", "key"])
SLOT = {"slot": 1}
ON_SLOT = {"resources": SLOT, "survives": "node"}


class Account:
    def __init__(self, _key=None):
        self.entries, self.held = {}, None

    def book(self, name, amount):
        if name in self.entries:
            raise AssertionError(f"{name} has run twice")
        if self.balance() + amount < 0:
            return False
        self.entries[name] = amount
        return True

    def hold(self, value):
        self.held = value

    @zray.method(batch_size=2, batch_wait=1)
    def hold_each(self, values):
        for value in values:
            self.held = value
        return values

    def balance(self):
        return sum(self.entries.values())

    def names(self):
        return [*self.entries]

    def run(self, function, *arguments):
        return function(self, *arguments)


def account(kind, key=0, **options):
    options |= {"name": "bank", "namespace": "tests", "durable": True}
    if kind == "key":
        return zray.KeyedActors(Account, shards=1, **options)[key]
    options |= {"recovery": kind, "lifetime": "detached", "get_if_exists": True}
    return zray.remote(Account).options(**options).remote()


def run(handle, function, *arguments):
    return zray.get(handle.run.remote(function, *arguments))


def pid(_account):
    return programs.getpid()


@pytest.fixture
def syncs(monkeypatch):
    """Return a list that gets the path and the content of each journal or replica at its sync."""
    synced, seal, sync_replica = [], DurableJournal._seal, journal_replication.sync_replica

    def note(path):
        if Path(path).exists():
            synced.append((Path(path), Path(path).read_bytes()))

    monkeypatch.setattr(DurableJournal, "_seal", lambda self: (seal(self), note(self.path)))
    monkeypatch.setattr(journal_replication, "sync_replica", lambda x: (sync_replica(x), note(x)))
    return synced


@KINDS
@pytest.mark.parametrize("options", [{}, ON_SLOT], ids=["alone", "replicated"])
@scenario
def test_reads_refusals_and_errors_sync_nothing(cluster, syncs, kind, options):
    head, _other = cluster.start(), cluster.start(1, SLOT)
    with cluster.driver(head):
        ann = account(kind, **options)
        assert zray.get(ann.book.remote("pay", 5))
        cluster.sleep(2)
        syncs.clear()
        assert zray.get([ann.balance.remote() for _ in range(100)]) == [5] * 100
        assert not zray.get(ann.book.remote("car", -9))
        with pytest.raises(TypeError):
            zray.get(ann.book.remote("typo", "9"))
        assert not syncs
        assert zray.get(ann.book.remote("tea", -1))
        assert syncs


def set_timer(self, own):
    self.held = own.balance.options(after=3600).remote()


@scenario
def test_the_load_of_a_key_with_a_timer_syncs_nothing(cluster, monkeypatch, syncs):
    monkeypatch.setattr(activations, "_ACTIVE_BYTES_MAX", 1)
    with cluster.driver(cluster.start()):
        keys = [account("key", key) for key in range(5)]
        for each in keys:
            run(each, set_timer, each)
        syncs.clear()
        assert [zray.get(each.balance.remote()) for each in keys * 2] == [0] * 10
        assert not syncs


@scenario
def test_a_load_that_reorders_a_set_is_no_change(cluster, monkeypatch, syncs):
    monkeypatch.setattr(activations, "_ACTIVE_BYTES_MAX", 1)
    with cluster.driver(cluster.start()):
        keys = [account("key", key) for key in range(5)]
        for value in ({7, 15}, {7, 23}):  # Each pair collides, and each load swaps it.
            for each in keys:
                zray.get(each.hold.remote(value))
            syncs.clear()
            assert [run(each, vars)["held"] for each in keys * 2] == [value] * 10
            assert not syncs


def submit(_account):
    programs.call.remote(int)


def pair(_account):
    return 1, 2


def read_in_task(handle):
    return zray.get(handle.balance.remote())


@KINDS
@pytest.mark.parametrize("output", ["task", "two results", "retryable caller"])
@scenario
def test_a_call_whose_repeat_would_show_is_written(cluster, monkeypatch, kind, output):
    with cluster.driver(cluster.start()):
        ann, reads = account(kind), []
        for function in (submit, pair):
            run(ann, function)
        with monkeypatch.context() as patch:
            release = checkpointer.Checkpointer._release_reads
            patch.setattr(
                checkpointer.Checkpointer, "_release_reads", lambda x: reads.append(release(x))
            )
            if output == "task":
                run(ann, submit)
            elif output == "two results":
                zray.get(ann.run.options(num_returns=2).remote(pair))
            else:
                zray.get(programs.call.options(max_retries=1).remote(read_in_task, ann))
        assert not reads


@KINDS
@pytest.mark.parametrize("method", ["hold", "hold_each"])
@scenario
def test_calls_that_undo_each_other_are_written(cluster, syncs, kind, method):
    """A crash could otherwise repeat only one of them."""
    with cluster.driver(cluster.start()):
        ann = account(kind)
        for _ in range(3):
            syncs.clear()
            refs = [ann.balance.remote()]  # The first call leaves alone.
            zray.get(refs + [getattr(ann, method).remote(each) for each in (1, None)])
            assert syncs


def draw(_account):
    return programs.generator().random()


@KINDS
@scenario
def test_no_random_number_comes_again_after_a_crash(cluster, kind):
    with cluster.driver(cluster.start()):
        ann, numbers = account(kind), []
        for _ in range(3):
            worker = cluster.worker(run(ann, pid))
            numbers += [run(ann, draw) for _ in range(3)]
            cluster.kill(worker)
        assert len(set(numbers)) == len(numbers)


def first_or_second():
    programs.sleep(1)
    return programs.note_once("task")


def hold_task(self):
    self.held = programs.call.remote(first_or_second)


def read_held(self):
    return zray.get(self.held)


@KINDS
@scenario
def test_a_result_that_a_read_has_seen_outlives_the_node(cluster, kind):
    with cluster.driver(head := cluster.start()):
        run(ann := account(kind), hold_task)
        cluster.sleep(3)
        assert run(ann, read_held) is True
        cluster.kill(head)
    with cluster.driver(cluster.restart(head)):
        assert run(account(kind), read_held) is True


@KINDS
@scenario
def test_a_refusal_does_not_profit_from_a_later_deposit_of_its_caller(cluster, kind):
    with stalled_replies(cluster, kind) as (ann, worker):
        refused = ann.book.remote("car", -5)
        cluster.sleep(0.1)
        deposit = ann.book.remote("pay", 5)
        cluster.sleep(0.1)
        cluster.kill(worker)
        cluster.sleep(1)
        cluster.heal()
        assert zray.get([refused, deposit, ann.balance.remote()]) == [False, True, 5]


def book(kind, name, amount):
    return zray.get(account(kind, resources=SLOT).book.remote(name, amount))


@contextmanager
def stalled_replies(cluster, kind):
    """Yield an account and its worker. The notice of a restart overtakes that worker's replies."""
    head, host, caller = cluster.start(), cluster.start(1, SLOT), cluster.start()
    cluster.result(cluster.run(head, book, kind, "opening", 0))
    with cluster.driver(caller):
        ann = account(kind, resources=SLOT)
        worker = cluster.worker(run(ann, pid))
        cluster.partition(host, caller, one_way=True)
        yield ann, worker


def sometimes(self):
    return programs.is_noted("open") and self.book("prize", 1)


@KINDS
@scenario
def test_a_late_refusal_does_not_hide_that_the_repeat_has_succeeded(cluster, kind):
    with stalled_replies(cluster, kind) as (ann, worker):
        attempt = ann.run.remote(sometimes)
        cluster.sleep(0.1)
        programs.note("open")
        cluster.kill(worker)
        assert not zray.wait([attempt], timeout=1)[0]
        cluster.heal()
        assert zray.get([attempt, ann.balance.remote()]) == [True, 1]


def is_open(_account):
    return programs.is_noted("open")


@KINDS
@scenario
def test_late_refusals_in_one_message_are_all_ignored(cluster, kind):
    with stalled_replies(cluster, kind) as (ann, worker):
        refs = [ann.run.remote(is_open) for _ in range(10)]
        cluster.sleep(0.1)
        programs.note("open")
        cluster.kill(worker)
        assert not zray.wait(refs, timeout=1)[0]
        cluster.heal()
        assert zray.get(refs) == [True] * 10


@pytest.mark.parametrize("kind", ["state", "replay", "key"])
@scenario
def test_late_replies_to_writes_count_although_the_journal_has_forgotten_them(cluster, kind):
    with stalled_replies(cluster, kind) as (ann, worker):
        refs = []
        for first in range(0, 400, 10):
            refs += [ann.book.remote(name, 1) for name in range(first, first + 10)]
            cluster.sleep(0.005)
        cluster.kill(worker)
        assert not zray.wait(refs, timeout=1)[0]
        cluster.heal()
        assert zray.get([*refs, ann.balance.remote()]) == [True] * 400 + [400]


@KINDS
@scenario
def test_a_read_waits_until_the_replica_confirms_its_node(cluster, kind):
    here, replica = cluster.start(1, SLOT), cluster.start()
    with cluster.driver(here):
        ann = account(kind, **ON_SLOT)
        assert [zray.get(ann.balance.remote()) for _ in range(3)] == [0] * 3
        cluster.partition(here, replica)
        reads = [ann.balance.remote()]
        assert not zray.wait(reads, timeout=0.5)[0]
        cluster.heal()
        assert zray.get(reads) == [0]


@KINDS
@scenario
def test_the_answer_to_an_earlier_probe_releases_no_later_read(cluster, kind):
    here, replica = cluster.start(1, SLOT), cluster.start()
    with cluster.driver(here):
        ann = account(kind, **ON_SLOT)
        assert [zray.get(ann.balance.remote()) for _ in range(3)] == [0] * 3
        cluster.sleep(1)  # No other part may be in flight.
        cluster.partition(replica, here, one_way=True)
        early = ann.balance.remote()
        cluster.sleep(0.1)
        late = ann.balance.remote()
        cluster.sleep(0.1)
        cluster.heal()
        cluster.partition(here, replica, one_way=True)
        assert zray.wait([early, late], num_returns=2, timeout=0.8)[0] == [early]


def tell(_account, log, row):
    log.add.remote(row)
    programs.note(row)


@scenario
def test_turns_go_on_while_their_calls_wait_for_the_replica(cluster):
    here, replica = cluster.start(2, SLOT), cluster.start()
    with cluster.driver(here):
        ann = account("key", **ON_SLOT)
        log = programs.Log.options(recovery="state", **programs.near(here)).remote()
        for row in range(2):
            run(ann, tell, log, row)
        cluster.partition(here, replica)
        ann.run.remote(tell, log, 2)
        cluster.sleep(0.2)
        last = ann.run.remote(tell, log, 3)
        cluster.sleep(0.2)
        assert zray.get(log.all.remote()) == [0, 1]
        assert programs.is_noted(3)
        cluster.heal()
        zray.get(last)
        cluster.run_until(lambda: zray.get(log.all.remote()) == [0, 1, 2, 3])


# -- Concurrent clients --------------------------------------------------------------------------

CLIENTS, KEYS = 8, 3


def hold(_account):
    programs.await_note("go")


@pytest.mark.parametrize("kind", ["state", "replay", "key"])
@scenario
def test_calls_in_separate_messages_share_a_sync(cluster, syncs, kind):
    with cluster.driver(cluster.start()):
        ann = account(kind)
        zray.get([ann.book.remote(-each, 0) for each in (1, 2)])
        refs = [ann.run.remote(hold)]
        for name in range(20):
            refs.append(ann.book.remote(name, 1))
            cluster.sleep(0.05)
        syncs.clear()
        programs.note("go")
        zray.get(refs)
        assert len(syncs) <= 2


def client(kind, number, replies):
    """Make one request at a time, and record each entry that a reply has confirmed or refused."""
    rng, handles = random.Random(number), [account(kind, key) for key in range(KEYS)]
    for step in range(20):
        handle, name = rng.choice(handles), (number, step)
        try:
            replies[name] = zray.get(handle.book.remote(name, rng.choice((2, -3))))
            replies.update({("seen", *each): True for each in zray.get(handle.names.remote())})
        except errors.NodeDiedError:
            return


def client_of_one_node(kind, number, replies):
    """Wait for all clients, because the next node would refuse one that is still connecting."""
    programs.note(("connected", number))
    for each in range(CLIENTS):
        programs.await_note(("connected", each))
    client(kind, number, replies)


def audit(kind, replies):
    handles = [account(kind, key) for key in range(KEYS)]
    names = {name for each in handles for name in zray.get(each.names.remote())}
    assert {name: name[-2:] in names for name in replies} == replies
    assert set(replies.values()) == {True, False}


@pytest.fixture
def short_journals(monkeypatch):
    monkeypatch.setattr(recent_rows, "_FLUSH_BYTES", 500)
    monkeypatch.setattr(checkpointer, "_STALE_BYTES", 30_000)
    monkeypatch.setattr(checkpointer, "_STALE_RATIO", 0)


@pytest.mark.slow
@pytest.mark.usefixtures("short_journals")
@pytest.mark.parametrize(
    ("kind", "point"),
    [
        (kind, point)
        for kind, steps in {"state": ("call", "database"), "key": ("call",)}.items()
        for point in SHARD_POINTS
        if not point.startswith(steps)
    ],
)
@scenario
def test_concurrent_clients_agree_with_the_state_after_a_crash(cluster, kind, point):
    nodes, replies = [cluster.start(), cluster.start()], {}
    with cluster.driver(nodes[0]):
        zray.get(account(kind).balance.remote())
        clients = [cluster.run(nodes[x % 2], client, kind, x, replies) for x in range(CLIENTS)]
        cluster.crash_at(point, passes=1 if point.startswith(("cut", "database")) else 25)
        for each in clients:
            cluster.result(each)
        assert cluster.has_crashed
        audit(kind, replies)


@pytest.mark.slow
@pytest.mark.usefixtures("short_journals")
@pytest.mark.parametrize("kind", ["state", "replay", "key"])
@pytest.mark.parametrize("count", [40, 90, 170])
@scenario
def test_a_power_cut_loses_nothing_that_a_concurrent_client_has_seen(cluster, syncs, kind, count):
    head, replies = cluster.start(), {}
    syncs.clear()
    with cluster.driver(head):
        zray.get(account(kind).balance.remote())
        for each in range(CLIENTS):
            cluster.run(head, client_of_one_node, kind, each, replies)
        while len(replies) < count or all(replies.values()):
            cluster.sleep(0.0005)
        cluster.kill(head)
    (path, synced), replies = syncs[-1], {**replies}
    path.write_bytes(synced)
    with cluster.driver(cluster.restart(head)):
        audit(kind, replies)
