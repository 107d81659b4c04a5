"""The sweep of shards: a bank of keyed actors whose money must add up through any crash.

Each account lists its entries. Every operation has a unique id, and its reply is the entry that it
has made. The oracle uses only the replies and the final statements: each operation must be on both
of its accounts exactly once, where its reply says, in the order in which its teller has sent it.

The program uses only zray's public API, so it does not depend on how shards are built.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

import zray
from tests.sim import programs
from tests.sim.crash_points import SHARD_POINTS
from tests.sim.member import NodesWorld
from tests.sim.real_process import RealWorker
from tests.sim.scenario import Cluster, simulate_script
from zray import errors

VAULT = "vault"
_DELAYS_S = (0.001, 0.02, 0.2)
_CRASHES_MAX = 2
"""The crashes in one round. A third could fail a call that has been running in all of them."""


class Entry(NamedTuple):
    """One line of a statement."""

    operation: str
    amount: int
    balance: int


class RefusedError(Exception):
    """Undoes a call, because the restart policy lists it."""


class Account:
    """A key with plain methods. A journaled actor of the same class is the vault."""

    def __init__(self, key: Any) -> None:
        self.key = key
        self.entries: list[Entry] = []
        self.papers: dict[str, Any] = {}
        self.timers: dict[str, Any] = {}

    def book(self, operation: str, amount: int) -> tuple[int, Entry]:
        """Append an entry, and return it with its position."""
        balance = self.entries[-1].balance if self.entries else 0
        self.entries.append(Entry(operation, amount, balance + amount))
        return len(self.entries) - 1, self.entries[-1]

    @zray.method(batch_size=3, batch_wait=0.005)
    def book_together(self, operations: list[str], amounts: list[int]) -> list[Any]:
        return list(map(self.book, operations, amounts))

    def send(self, operation: str, amount: int, other: Any, seconds: float = 0.0) -> Any:
        """Transfer with a one-way call."""
        other.book.remote(operation, amount)
        if seconds:
            programs.sleep(seconds)
        return self.book(operation, -amount)

    def pay(self, operation: str, amount: int, other: Any) -> Any:
        """Transfer with an awaited call. The turn waits between its two changes."""
        booked = self.book(operation, -amount)
        _position, entry = zray.get(other.book.remote(operation, amount))
        assert entry[:2] == (operation, amount), f"{operation} got the reply {entry}"
        return booked

    def gamble(self, operation: str, _amount: int, other: Any) -> Any:
        """Pay an amount that depends on the clock and on the global generator."""
        amount = programs.generator().randrange(1000) + int(programs.now() * 1000)
        return Account.pay(self, operation, amount, other)

    def schedule(self, operation: str, amount: int, other: Any, seconds: float) -> Any:
        """Transfer with a timer."""
        self.timers[operation] = other.book.options(after=seconds).remote(operation, amount)
        return self.book(operation, -amount)

    def reconsider(self, operation: str, amount: int, other: Any) -> Any:
        """Set a timer and cancel it, and transfer at once."""
        zray.cancel(other.book.options(after=0.01).remote(operation, amount))
        return Account.send(self, operation, amount, other)

    def hesitate(self, operation: str, amount: int, other: Any) -> Any:
        """Transfer, but have the first attempt undone after it has made its calls."""
        booked = Account.schedule(self, operation, amount, other, 0.001)
        if programs.note_once(f"hesitated in {operation}"):
            other.book.remote(operation, amount)
            raise RefusedError
        return booked

    def file(self, name: str, papers: list[Any]) -> None:
        """Store a reference, and some bulk that makes the shard write its database."""
        self.papers[name] = papers[0], bytes(20_000)

    def read(self, name: str) -> Any:
        return zray.get(self.papers.pop(name)[0])

    def statement(self) -> list[Entry]:
        return self.entries

    def lines(self, count: int) -> Iterator[Entry]:
        yield from self.entries[:count]


class AsyncAccount(Account):
    """A key with async methods, whose shard therefore runs an event loop."""

    async def __zray_start__(self) -> None:
        await asyncio.sleep(0)

    async def __ray_shutdown__(self) -> None:
        await asyncio.sleep(0)

    async def send(self, operation: str, amount: int, other: Any, seconds: float = 0.0) -> Any:
        other.book.remote(operation, amount)
        await asyncio.sleep(seconds)
        return self.book(operation, -amount)

    async def pay(self, operation: str, amount: int, other: Any) -> Any:
        async def credit() -> Any:
            return await other.book.remote(operation, amount)

        booked = self.book(operation, -amount)
        (_position, entry), _none = await asyncio.gather(credit(), asyncio.sleep(0.001))
        assert entry[:2] == (operation, amount), f"{operation} got the reply {entry}"
        return booked

    async def lines(self, count: int) -> Any:
        for entry in self.entries[:count]:
            yield entry


def open_bank(cls: type = Account, shards: int = 2, **options: Any) -> zray.KeyedActors:
    """Create the shards, which undo and retry a call that raises RefusedError."""
    policy = zray.RestartPolicy(-1, window=None, backoff=0.001, on=(RefusedError,))
    options = {"restart_policy": policy, "max_task_retries": -1, **options}
    return zray.KeyedActors(cls, name="bank", shards=shards, **options)


class Operation(NamedTuple):
    """What a teller has asked for, and the reply that it has received."""

    name: str
    source: Any
    target: Any
    """None for a deposit."""
    position: int
    entry: Entry


def audit(operations: list[Operation], statements: dict[Any, list[Entry]]) -> list[str]:
    """Assert that the statements agree with the replies. Return the credits that are missing."""
    expected = {key: Counter[tuple[str, int]]() for key in statements}
    last_positions: dict[tuple[str, Any], int] = {}
    for name, source, target, position, entry in operations:
        found = statements[source][position : position + 1]
        assert found == [entry], f"{source!r} has replied {entry} at {position}, but has {found}"
        assert entry.operation == name, f"{name} got the reply of {entry.operation}"
        teller = name.partition(".")[0], source
        assert position > last_positions.get(teller, -1), f"{name} has overtaken an earlier call"
        last_positions[teller] = position
        expected[source][name, entry.amount] += 1
        if target is not None:
            expected[target][name, -entry.amount] += 1
    missing = []
    for key, entries in statements.items():
        booked = Counter(entry[:2] for entry in entries)
        assert not booked - expected[key], f"{key!r} has the extra entries {booked - expected[key]}"
        missing += [f"{each} on {key!r}" for each in expected[key] - booked]
    return missing


class Teller:
    """Sends random operations without waiting for them, and collects their replies."""

    def __init__(self, name: str, seed: float, bank: Any, vault: Any, keys: list[Any]) -> None:
        self.name = name
        self.rng = random.Random(seed)
        self.bank = bank
        self.vault = vault
        self.keys = keys

    def work(self, count: int) -> list[Operation]:
        sent = []
        for number in range(count):
            sent.append(self._send(f"{self.name}.{number}"))
            if self.rng.random() < 0.3:
                programs.sleep(self.rng.choice(_DELAYS_S[:2]))
        return [Operation(*head, *zray.get(ref)) for *head, ref in sent]

    def _send(self, name: str) -> tuple[str, Any, Any, Any]:
        rng, amount = self.rng, self.rng.randint(1, 99)
        source = rng.choice(self.keys)
        kind = rng.choice(_KINDS)
        method = getattr(self.bank[source], kind)
        if kind.startswith("book"):
            return name, source, None, method.remote(name, amount)
        # Waits go in one direction, because a cycle through two shards is not detected.
        first = self.keys.index(source) + 1 if kind in ("pay", "gamble") else 0
        target = rng.choice([*self.keys[first:], VAULT])
        other = self.vault if target == VAULT else self.bank[target]
        delay = [rng.choice(_DELAYS_S)] if kind in ("send", "schedule") else []
        if kind == "send" and rng.random() < 0.7:
            delay = []
        return name, source, target, method.remote(name, amount, other, *delay)


_KINDS = (
    *("book", "book_together", "send", "send", "pay", "pay", "gamble"),
    *("schedule", "reconsider", "hesitate"),
)


class BankRun:
    """One seed: a cluster, a bank, and rounds of operations with crashes."""

    def __init__(self, cluster: Cluster, point: str | None = None) -> None:
        """With a `point`, each round has a crash there, and no other."""
        self.cluster = cluster
        self.point = point
        self.rng = rng = random.Random(f"bank {cluster.world.seed}")
        self.options: dict[str, Any] = rng.choice(({}, {"durable": True}, {"survives": "node"}))
        if point is not None and point.startswith("sync"):
            self.options = {"durable": True}
        self.keys = [*range(rng.choice((2, 6))), "x" * 500]
        self.operations: list[Operation] = []

    def run(self) -> None:
        cluster, rng = self.cluster, self.rng
        is_replicated = "survives" in self.options
        nodes = [cluster.start(0 if is_replicated else 2)]
        nodes += [cluster.start(2) for _ in range(2 if is_replicated else rng.randrange(2))]
        with cluster.driver(nodes[0]):
            cls = rng.choice((Account, AsyncAccount))
            self.bank = open_bank(cls, rng.choice((1, 2, 3)), **self.options)
            recovery = rng.choice(("replay", "state"))
            options = {"survives": self.options.get("survives"), "recovery": recovery}
            self.vault = zray.remote(num_cpus=0, **options)(_Vault).remote(VAULT)
            for number in range(rng.choice((2, 3))):
                self._round(number)
            self._audit()
            self.bank.close(delete_state="durable" in self.options)

    def _round(self, number: int) -> None:
        cluster, rng = self.cluster, self.rng
        for _ in range(1 if self.point else rng.randint(0, _CRASHES_MAX)):
            self._plan_crash()
        shared = self.bank, self.vault, self.keys
        remote = programs.call.options(max_retries=-1).remote(
            Teller(f"task{number}", rng.random(), *shared).work, rng.choice((0, 8))
        )
        self.operations += Teller(f"driver{number}", rng.random(), *shared).work(15)
        rng.choice((self._delete_a_key, self._store_a_reference, self._interrupt_calls))(number)
        self.operations += zray.get(remote)
        cluster.world.crash_points.clear()

    def _plan_crash(self) -> None:
        cluster, rng = self.cluster, self.rng
        if self.point or rng.random() < 0.7:
            point = self.point or rng.choice(SHARD_POINTS)
            is_rare = point.startswith(("database", "cut"))
            cluster.crash_at(point, 0 if is_rare else rng.choice((0, 1, 2, 4, 8)))
        else:
            cluster.world.after(rng.uniform(0.0, 0.05), "fault", self._kill)

    def _kill(self) -> None:
        cluster = self.cluster
        workers = [
            each
            for each in cluster.world.processes.values()
            if isinstance(each, RealWorker) and each.has_journal and not each.dead
        ]
        if workers:
            victim = self.rng.choice(workers)
            kills_node = "survives" in self.options and len(cluster.nodes) > 2
            (victim.node if kills_node and victim.node is not cluster.nodes[0] else victim).crash(
                "FAULT"
            )

    def _delete_a_key(self, number: int) -> None:
        """A deleted key loses its state and its timers, whose entry the audit would find."""
        guest = self.bank["guest"]
        guest.book.remote("before", 1)
        guest.schedule.remote(f"deleted.{number}", 1, self.vault, 20.0)
        assert self.bank.delete("guest")
        assert "guest" not in set(self.bank.keys())
        assert zray.get(guest.statement.remote()) == []

    def _store_a_reference(self, number: int) -> None:
        accounts = [self.bank[key] for key in self.keys[:2]]
        names = [f"paper {number} {each}" for each in range(4)]
        for name in names:
            zray.get([each.file.remote(name, [zray.put(name)]) for each in accounts])
        for each in accounts:
            zray.kill(each, no_restart=False)  # The next call loads the state again.
            assert zray.get([each.read.remote(name) for name in names]) == names

    def _interrupt_calls(self, number: int) -> None:
        """A cancelled or expired call that has not started leaves no entry."""
        account = self.bank[f"impatient {number}"]
        watch = zray.watch(account)
        slow = account.send.remote("slow", 0, account, 0.1)
        late = account.book.options(timeout=0.01).remote("late", 1)
        zray.cancel(cancelled := account.book.remote("cancelled", 1))
        zray.get(slow)
        for ref, name in ((late, "late"), (cancelled, "cancelled")):
            try:
                zray.get(ref)
            except (errors.TaskCancelledError, TimeoutError):
                continue
            assert name in [each.operation for each in zray.get(account.statement.remote())]
        entries = zray.get(account.statement.remote())
        assert zray.get(list(account.lines.remote(len(entries)))) == entries
        zray.cancel(watch)

    def _audit(self) -> None:
        """Wait for the one-way calls and timers, and then for any that must not exist."""
        accounts = {VAULT: self.vault, **{key: self.bank[key] for key in self.keys}}

        def missing() -> list[str]:
            statements = zray.get([each.statement.remote() for each in accounts.values()])
            return audit(self.operations, dict(zip(accounts, statements, strict=True)))

        deadline = self.cluster.now + 20.0
        while (left := missing()) and self.cluster.now < deadline:
            self.cluster.sleep(0.25)
        assert not left, f"money is missing: {left}"
        self.cluster.sleep(0.25)
        missing()


class _Vault:
    """A single journaled actor. It cannot inherit the batched method of a key."""

    __init__ = Account.__init__
    book = Account.book
    statement = Account.statement


def simulate_bank(seed: int, point: str | None = None) -> NodesWorld:
    """Run one seed. Raises AssertionError with the trace if the bank or zray is wrong."""
    command = f"scripts/sim --shards --seeds {seed}" + (f" --point '{point}'" if point else "")
    return simulate_script(lambda cluster: BankRun(cluster, point).run(), seed, command)
