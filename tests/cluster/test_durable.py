"""Tests actors with durable=DIRECTORY within one program."""

import os
import stat
import tarfile
import threading
from pathlib import Path

import numpy as np
import pytest

import zray
from tests.cluster import durable_writer
from tests.tiers import sweep
from tests.waiting import wait_until
from zray.errors import ActorDiedError, DurabilityError, OptionError, SerializationError

MODES = pytest.mark.parametrize("recovery", ["replay", "state"])


def get(refs):
    return zray.get(refs, timeout=60)


@zray.remote
class Counter:
    def __init__(self, total=0):
        self.total = total

    def add(self, amount=1):
        self.total += amount
        return self.total

    def pay(self, other, amount):
        self.total -= amount
        other.add.remote(amount)

    def hold(self):
        self.lock = threading.Lock()
        os.getpid()  # This forces a checkpoint.


def counter(directory, name="counter", recovery="replay", **options):
    return Counter.options(name=name, recovery=recovery, durable=directory, **options).remote()


def journal_in(directory):
    (path,) = Path(directory).glob("*.journal")
    return path


@pytest.mark.slow
@MODES
@pytest.mark.parametrize("isolation", sweep(["process", "shared"], in_ci=1))
def test_creating_a_killed_actor_again_resumes_it(node, tmp_path, recovery, isolation):
    for expected in (3, 6, 9):
        actor = counter(tmp_path / "state", recovery=recovery, isolation=isolation)
        assert get([actor.add.remote() for _ in range(2)])[-1] == expected - 1
        zray.kill(actor, no_restart=False)
        assert get(actor.add.remote()) == expected
        zray.kill(actor)
    with pytest.raises(ActorDiedError, match=r"zray\.kill"):
        get(actor.add.remote())


@pytest.mark.slow
def test_an_old_handle_reaches_the_resumed_actor_in_any_process(node, tmp_path):
    old = counter(tmp_path)
    in_store = zray.put([old])
    assert get(old.add.remote()) == 1
    zray.kill(old)
    new = counter(tmp_path)
    assert (old, hash(old)) == (new, hash(new))
    assert get([old.add.remote(), new.add.remote(), old.add.remote()]) == [2, 3, 4]
    assert get(zray.remote(lambda held: get(held[0].add.remote())).remote(in_store)) == 5
    zray.kill(new)


@pytest.mark.slow
def test_a_call_from_a_journaled_actor_waits_until_its_target_is_back(node, tmp_path):
    payer, payee = counter(tmp_path, "payer"), counter(tmp_path, "payee")
    get(payee.add.remote(0))
    zray.kill(payee)
    get(payer.pay.remote(payee, 10))
    zray.kill(payer)
    payer = counter(tmp_path, "payer")
    assert get(payer.add.remote(0)) == -10
    payee = counter(tmp_path, "payee")
    wait_until(lambda: get(payee.add.remote(0)) == 10)
    zray.kill(payer), zray.kill(payee)


@pytest.mark.slow
def test_deleting_the_state_fails_the_calls_that_wait_for_it(node, tmp_path):
    @zray.remote(recovery="replay")
    class Asker:
        def ask(self, other):
            return zray.get(other.add.remote())

    actor, asker = counter(tmp_path), Asker.remote()
    assert get(asker.ask.remote(actor)) == 1
    zray.kill(actor)
    waiting = asker.ask.remote(actor)
    assert zray.wait([waiting], timeout=0.3)[0] == []
    zray.kill(actor, delete_state=True)
    with pytest.raises(ActorDiedError):
        get(waiting)
    assert not list(tmp_path.glob("*.journal"))
    actor = counter(tmp_path)
    assert get(actor.add.remote()) == 1
    zray.kill(actor)


def test_the_directory_is_private_and_no_name_leaves_it(node, tmp_path):
    directory = tmp_path / "runs" / "7"
    names = ["../outside", "/etc/passwd", "a", "A", "a" * 300]
    actors = [counter(directory, name, recovery="state") for name in names]
    assert get([each.add.remote(number) for number, each in enumerate(actors)]) == [0, 1, 2, 3, 4]
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    assert {path.parent for path in tmp_path.rglob("*") if path.is_file()} == {directory}
    for each in actors:
        zray.kill(each)
    directory.chmod(0o770)
    with pytest.raises(DurabilityError, match="other users can write"):
        counter(directory)
    directory.chmod(0o2777)
    with pytest.raises(DurabilityError, match="other users can write"):
        counter(directory)
    directory.chmod(0o2770)  # Kubernetes sets this mode for an fsGroup.
    zray.kill(counter(directory))
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700


def test_namespaces_have_separate_states(node, tmp_path):
    actors = [counter(tmp_path, recovery="state", namespace=each) for each in ("a", "b")]
    assert get([each.add.remote() for each in actors]) == [1, 1]
    for each in actors:
        zray.kill(each)


@pytest.mark.parametrize("order", [1, -1])
def test_the_default_namespaces_of_init_and_embed_share_a_state(node, tmp_path, order):
    actors = []
    for namespace in ("job-0123456789abcdef", "default")[::order]:
        actors.append(counter(tmp_path, recovery="state", namespace=namespace))
        assert get(actors[0].add.remote()) == len(actors)
        zray.kill(actors[-1])


@pytest.mark.slow
def test_damage_is_an_error_and_leaves_the_file_untouched(node, tmp_path):
    actor = counter(tmp_path)
    for _ in range(20):
        get(actor.add.remote())
    zray.kill(actor)
    whole = journal_in(tmp_path).read_bytes()
    damaged = bytearray(whole)
    damaged[len(whole.rstrip(b"\0")) - 300] ^= 1
    journal_in(tmp_path).write_bytes(damaged)
    with pytest.raises(DurabilityError, match="is damaged at byte"):
        get(counter(tmp_path).add.remote())
    assert journal_in(tmp_path).read_bytes() == damaged
    journal_in(tmp_path).write_bytes(whole)
    actor = counter(tmp_path)
    assert get(actor.add.remote()) == 21
    zray.kill(actor)


@pytest.mark.slow
@MODES
def test_a_state_that_cannot_be_saved_is_not_acknowledged(node, tmp_path, recovery):
    actor = counter(tmp_path, recovery=recovery)
    assert get(actor.add.remote()) == 1
    with pytest.raises(SerializationError, match=r"self\.lock.*__zray_start__"):
        get(actor.hold.remote())
    assert get(actor.add.remote()) == 2
    zray.kill(actor)
    actor = counter(tmp_path, recovery=recovery)
    assert get(actor.add.remote()) == 3
    zray.kill(actor)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"name": "a", "durable": "d"}, 'needs recovery="replay"'),
        ({"recovery": "state", "durable": "d"}, "found by its name"),
        ({"recovery": "state", "name": "a", "durable": ""}, "path of a directory"),
        ({"recovery": "state", "name": "a", "durable": 7}, "a path or True"),
        ({"recovery": "state", "name": "a", "durable": True}, 'lifetime="detached"'),
        ({"recovery": "state", "durable": "d", "survives": "node"}, "durable=True"),
        ({"recovery": "state", "durable": "d", "checkpoint_every": 9}, "checkpoint after each"),
    ],
)
def test_contradictory_options_are_refused(node, options, message):
    with pytest.raises(OptionError, match=message):
        Counter.options(**options).remote()


def test_delete_state_is_refused_for_an_actor_without_durable_state(node):
    with pytest.raises(OptionError, match="for a durable actor"):
        zray.kill(Counter.remote(), delete_state=True)


@pytest.mark.slow
def test_a_large_state_is_compacted_and_resumed(node, tmp_path):
    @zray.remote(recovery="state", durable=tmp_path, name="buffer")
    class Buffer:
        def __init__(self):
            self.rows = np.zeros((3, 8 << 20), np.uint8)

        def fill(self):
            self.rows[0] += 1
            return int(self.rows[0].min())

    buffer = Buffer.remote()
    assert [get(buffer.fill.remote()) for _ in range(8)][-1] == 8
    zray.kill(buffer)
    assert journal_in(tmp_path).stat().st_size < 100 << 20
    buffer = Buffer.remote()
    assert get(buffer.fill.remote()) == 9
    zray.kill(buffer)


@pytest.mark.mandatory
@pytest.mark.slow
def test_a_directory_of_format_2_opens(node, tmp_path):
    with tarfile.open(Path(__file__).with_name("durable_format_2.tar.xz")) as archive:
        for member in archive:
            if member.isfile():
                (tmp_path / Path(member.name).name).write_bytes(archive.extractfile(member).read())
    payer = durable_writer.create(tmp_path, "payer", "replay")
    payee = durable_writer.create(tmp_path, "payee", "state")
    assert get(payer.read.remote()) == ([6, 6, 0, 0], [20_000, 10])
    wait_until(lambda: get(payee.read.remote()) == ([6, 6, 0, 0], [2, 10]))
    carts = durable_writer.open_carts(tmp_path)
    assert set(carts.keys()) == {"large", ("k" * 500, 1), 17}
    assert get(carts[17].add.remote("milk")) == [17, "tea", "milk"]
    assert get(carts["large"].add.remote(1)) == ["large", "x" * 300_000, 1]
    carts.close(), zray.kill(payer), zray.kill(payee)
    unreplayed = durable_writer.create(tmp_path, "unreplayed", "replay")
    with pytest.raises(zray.errors.ReplayError, match="logged calls without the source of"):
        get(unreplayed.read.remote())  # Its class is in a module.
    zray.kill(unreplayed)
