"""Tests that a backup is a consistent cut of all durable actors, and that its pause always ends."""

import contextlib
import json
import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.cluster.nodes import Place
from tests.multinode.test_revival import Node, join, kill
from tests.multinode.test_voters import start
from tests.waiting import wait_until
from zray import errors
from zray.cli import backup
from zray.journal.lmdb_pages import PageFile
from zray.launch.admin_client import AdminClient

pytestmark = pytest.mark.timeout(200)

KINDS: list[dict[str, Any]] = [
    {"recovery": "state", "resources": {"one": 0.1}},
    {"recovery": "replay", "resources": {"two": 0.1}},
    {"recovery": "state", "resources": {"two": 0.1}, "survives": "node"},
    {"recovery": "replay", "isolation": "shared"},
    {"recovery": "state", "isolation": "shared"},
]
KEYS = 6
ONE, TWO, BOTH = (
    ("--resources", json.dumps(dict.fromkeys(names, 1)))
    for names in (["one"], ["two"], ["one", "two"])
)


def account_class() -> type:
    class Account:
        def __init__(self, _key: object = None) -> None:
            self.balance, self.padding = 0, b""

        def pay(self, other: Any, amount: int) -> None:
            self.balance -= amount
            other.receive.remote(amount)

        def receive(self, amount: int) -> None:
            self.balance += amount

        def pay_and_block(self, other: Any, gate: Path) -> None:
            self.pay(other, 1)
            while not gate.exists():
                time.sleep(0.01)

        def read(self) -> int:
            return self.balance

        def grow(self, nbytes: int) -> None:
            self.padding = bytes(nbytes)

    return Account


def single(name: str, **options: Any) -> Any:
    actor_class: Any = zray.remote(account_class())
    fixed = {"name": name, "lifetime": "detached", "durable": True, "num_cpus": 0}
    return actor_class.options(**fixed, **options).remote()


def keys() -> Any:
    return zray.KeyedActors(account_class(), name="keys", shards=2, durable=True)


def connected(node: Node) -> Any:
    return zray.init(node["directory"], namespace="bank", log_to_driver=False)


def balances(accounts: list[Any]) -> list[int]:
    return zray.get([each.read.remote() for each in accounts], timeout=60)


def leftovers(*nodes: Node) -> list[str]:
    names = [name for node in nodes for name in os.listdir(node["directory"])]
    return [name for name in names if ".mark" in name or "hold" in name]


def back_up(place: Place, node: Node, name: str = "backup") -> dict[str, Any]:
    done = place.run("gcs", "backup", name, "--dir", node["directory"], "--json", timeout_s=60)
    assert done.returncode == 0, done.stderr
    return dict(json.loads(done.stdout))


def restore(place: Place, name: str = "backup") -> Node:
    return start(place, f"from-{name}", "--head", "--restore", str(place.folder / name), *BOTH)


@pytest.mark.no_retry
def test_transfers_between_actors_and_keys_on_three_nodes_add_up_after_a_restore(
    place: Place,
) -> None:
    head = start(place, "head", "--head", "--lease-s", "20")
    one, two = join(place, "one", head, *ONE), join(place, "two", head, *TWO)
    with connected(head):
        accounts = [single(f"a{at}", **options) for at, options in enumerate(KINDS)]
        accounts += [keys()[key] for key in range(KEYS)]
        zray.get([keys()[-key].grow.remote(200_000) for key in range(1, 20)], timeout=60)
        balances(accounts)
        rounds, is_done = [], threading.Event()

        def transfer() -> None:
            while not is_done.is_set():
                # The amounts differ, so that two errors do not cancel out.
                payments = [
                    each.pay.remote(
                        accounts[(at + len(rounds)) % len(accounts)], 1000 ** (at % 5) + at
                    )
                    for at, each in enumerate(accounts)
                ]
                rounds.append(zray.get(payments, timeout=60))

        (load := threading.Thread(target=transfer)).start()
        try:
            wait_until(lambda: len(rounds) > 3, 60)
            assert back_up(place, one, "first")["omitted"] == []
            assert back_up(place, head, "second")["omitted"] == []
        finally:
            is_done.set()
            load.join()
    wait_until(lambda: not leftovers(head, one, two))
    kill(place, head, one, two)
    for name in ("first", "second"):
        new = restore(place, name)
        other = join(place, f"beside-{name}", new, *BOTH)
        with connected(new):
            accounts = [zray.get_actor(f"a{at}") for at in range(len(KINDS))]
            accounts += [keys()[key] for key in range(KEYS)]
            wait_until(lambda each=accounts: sum(balances(each)) == 0, 30)
            assert sum(balances(accounts)) == 0
            assert any(balances(accounts))
        kill(place, new, other)


def test_an_abandoned_hold_delays_replies_and_calls_until_its_lease_ends(place: Place) -> None:
    head = start(place, "head", "--head", "--lease-s", "20")
    one = join(place, "one", head, *ONE)

    @zray.remote(num_cpus=0)
    class Clock:
        arrived_at = 0.0

        def receive(self, _amount: int) -> None:
            self.arrived_at = time.monotonic()

        def fetch(self, refs: list[Any]) -> None:
            self.receive(zray.get(refs[0]))

        def read(self) -> float:
            return self.arrived_at

    with connected(head), AdminClient(head["directory"]) as client:
        payers = [single("a", **KINDS[0]), single("b", **KINDS[3]), keys()[0]]
        clocks = [Clock.remote() for _ in range(4)]  # type: ignore[attr-defined]
        reader, source = single("c", **KINDS[0]), single("d", **KINDS[0])
        balances([*payers, *clocks, reader, source])
        client.query("backup", step="hold", token=b"t")
        deadline = min(float(os.readlink(f"{n['directory']}/backup.hold")) for n in (head, one))
        for payer, clock in zip(payers, clocks, strict=False):
            payer.pay.remote(clock, 1)
        # A large result reaches a third actor through the node, and not with the reply.
        clocks[-1].fetch.remote([source.__ray_call__.remote(lambda _self: bytes(5 << 20))])
        balances([reader])
        assert time.monotonic() >= deadline
        wait_until(lambda: all(balances(clocks)))
        assert min(balances(clocks)) >= deadline
        with pytest.raises(errors.ClusterError, match="has resumed its durable actors"):
            client.query("backup", step="release", token=b"t")


def test_a_backup_has_busy_frozen_and_ended_actors_and_nothing_from_after_its_cut(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    head, gate = start(place, "head", "--head", "--lease-s", "20"), place.folder / "gate"
    with connected(head), AdminClient(head["directory"]) as client:
        names = ("busy", "payee", "frozen", "ended")
        busy, payee, frozen, ended = (single(name, recovery="state") for name in names)
        key = keys()[0]
        zray.get([each.receive.remote(5) for each in (frozen, ended, key)], timeout=60)
        zray.kill(ended)
        busy.pay_and_block.remote(payee, gate)
        wait_until(lambda: balances([payee]) == [1])
        pid = zray.get(frozen.__ray_call__.remote(lambda _self: os.getpid()))
        os.kill(pid, signal.SIGSTOP)
        read_tables = client.backup

        def after_cut(cursor: bytes) -> tuple[bytes, bytes]:
            if not cursor:
                zray.get(key.pay.remote(payee, 100), timeout=60)
                zray.get(single("late", recovery="state").receive.remote(7), timeout=60)
                zray.kill(payee, delete_state=True)
            return read_tables(cursor)

        monkeypatch.setattr(client, "backup", after_cut)
        assert backup._write_backup(client, str(place.folder / "backup")).omitted == []
    kill(place, head)
    gate.touch()
    with connected(restore(place)):
        accounts = [zray.get_actor(name) for name in names[:3]]
        accounts += [single(name, recovery="state") for name in ("ended", "late")]
        assert balances([*accounts, keys()[0]]) == [-1, 1, 5, 5, 0, 5]


def test_a_shard_answers_while_a_backup_has_locked_its_database(place: Place) -> None:
    head = start(place, "head", "--head", "--lease-s", "20")
    with connected(head):
        accounts = [keys()[key] for key in range(20)]
        balances(accounts)
        paths = Path(head["directory"]).glob("*.journal.keys")
        files = [backup_lock(path) for path in paths]
        before = [each.latest() for each in files]
        for _ in range(5):
            zray.get([each.grow.remote(100_000) for each in accounts], timeout=60)
            zray.get([each.receive.remote(1) for each in accounts], timeout=60)
        for key in range(20, 30):  # The last checkpoints must still have the deferred rows.
            zray.get(keys()[key].grow.remote(1_000_000), timeout=60)
        assert [each.latest() for each in files] == before != []
        for each in files:
            each.close()
        back_up(place, head)
    kill(place, head)
    with connected(restore(place)):
        assert balances([keys()[key] for key in range(20)]) == [5] * 20


def backup_lock(path: Path) -> PageFile:
    def is_locked() -> bool:
        with contextlib.suppress(BlockingIOError):
            pages.lock_for_backup()
            return True
        return False

    pages = PageFile(str(path))
    wait_until(is_locked)
    return pages


@pytest.mark.short_lease
def test_a_node_that_hangs_during_the_cut_fails_it_and_the_next_attempt_omits_its_actor(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    head = start(place, "head", "--head", *TWO)
    one = join(place, "one", head, *ONE)
    with connected(head), AdminClient(head["directory"]) as client:
        near, far = single("near", **KINDS[1]), single("far", **KINDS[0])
        balances([near, far])
        await_nodes, attempts = backup._await_nodes, []

        def hang_after_prepare(client: AdminClient) -> None:
            assert not (place.folder / "backup").exists()
            attempts.append(balances([near]))
            await_nodes(client)
            os.kill(one["pid"], signal.SIGSTOP)

        monkeypatch.setattr(backup, "_await_nodes", hang_after_prepare)
        written = backup._write_backup(client, str(place.folder / "backup"))
        assert (len(attempts), written.omitted) == (2, ["actor 'far' in namespace 'bank'"])
    kill(place, head, one)
    with connected(restore(place)):
        assert balances([zray.get_actor("near")]) == [0]
        with pytest.raises(errors.ActorNotFoundError, match="journal"):
            zray.get_actor("far")
