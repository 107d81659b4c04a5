"""Beside PostgreSQL: durable keys and the rows of a database, under concurrent requests."""

import asyncio
import os
import random
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import zray
from scripts.bench import postgres_server
from scripts.bench.bench_node import NUM_CPUS, Bench, started_node
from scripts.bench.closed_loop import Load, median_load, run_clients
from scripts.bench.curve import Curve, Row
from zray.testing import Cluster

TITLE = "Keys beside PostgreSQL"
ABOUT = """One asyncio process keeps 32 requests in flight, as a web server does. Each account is a
key in one of two durable shards, or a row of a table. The column "replicated" has three nodes on
one machine and `survives="node"`. PostgreSQL has its default settings and no replica, and asyncpg
reaches it over a unix socket with 16 connections. Each system syncs a write before it replies.

A transfer is one transaction in PostgreSQL. In zray the payer commits its debit together with a
one-way call, and the payee commits the credit afterwards. A history is
[a StoredList](../../guides/keyed-actors.md#keep-a-long-history), which an account gets with its
first message.

The keys are limited by the Python interpreter, in the caller and in the shards, and no single
function dominates their profile. About eight writes share a sync.
A transfer takes two turns and an exactly-once call. With a replica, about five
writes share two syncs and a round trip. The bytes of a read are the node's, not the shard's."""
TIME_LIMIT_S = 1800.0
ROUNDS = 3
POSTGRES = "PostgreSQL"
_CONNECTIONS = 16
_LEASE_S = 12.0
"""Three busy nodes share this machine, and could miss the short lease of a test cluster."""

Message = dict[str, Any]


class Account:
    def __init__(self, _key: int) -> None:
        self.balance = 0
        self.history: zray.StoredList[Message] | None = None

    def add(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    def read(self) -> int:
        return self.balance

    def pay(self, payee: Any) -> None:
        self.balance -= 1
        payee.add.remote(1)

    def append(self, messages: list[Message]) -> None:
        self.history = self.history or zray.StoredList()
        self.history += messages


class Keys:
    """The accounts in zray."""

    def __init__(self, **options: Any) -> None:
        self._accounts = zray.KeyedActors(Account, name="accounts", shards=2, **options)

    def deposit(self, key: int) -> Awaitable[int]:
        return self._accounts[key].add.remote(1)

    def read(self, key: int) -> Awaitable[int]:
        return self._accounts[key].read.remote()

    def transfer(self, payer: int, payee: int) -> Awaitable[None]:
        return self._accounts[payer].pay.remote(self._accounts[payee])

    def append(self, key: int, messages: list[Message]) -> Awaitable[None]:
        return self._accounts[key].append.remote(messages)


class Tables:
    """The accounts in PostgreSQL."""

    SCHEMA = """CREATE TABLE accounts (key int PRIMARY KEY, balance int);
        CREATE TABLE history (key int, id serial, number int, text text, PRIMARY KEY (key, id))"""

    def __init__(self, pool: Any) -> None:
        self._pool = pool

    def deposit(self, key: int) -> Awaitable[int]:
        upsert = """INSERT INTO accounts VALUES ($1, 1) ON CONFLICT (key)
            DO UPDATE SET balance = accounts.balance + 1 RETURNING balance"""
        return self._pool.fetchval(upsert, key)

    def read(self, key: int) -> Awaitable[int]:
        return self._pool.fetchval("SELECT balance FROM accounts WHERE key = $1", key)

    def transfer(self, payer: int, payee: int) -> Awaitable[None]:
        update = "UPDATE accounts SET balance = balance + $2 WHERE key = $1"
        # Lock ordering prevents deadlocks. executemany() is one transaction and one round trip.
        return self._pool.executemany(update, sorted([(payer, -1), (payee, 1)]))

    def append(self, key: int, messages: list[Message]) -> Awaitable[None]:
        insert = "INSERT INTO history (key, number, text) VALUES ($1, $2, $3)"
        return self._pool.executemany(insert, [(key, *each.values()) for each in messages])


System = Callable[[Bench], AbstractAsyncContextManager[Keys | Tables]]


@asynccontextmanager
async def _one_node(bench: Bench) -> AsyncIterator[Keys]:
    with tempfile.TemporaryDirectory(dir=bench.folder) as directory, started_node(bench):
        yield Keys(durable=directory)


@asynccontextmanager
async def _three_nodes(_bench: Bench) -> AsyncIterator[Keys]:
    with Cluster(lease_s=_LEASE_S) as cluster:
        for _ in range(3):
            cluster.add_node(num_cpus=NUM_CPUS)
        with zray.init(cluster.address, log_to_driver=False):
            yield Keys(durable=True, survives="node")


@asynccontextmanager
async def _postgres(_bench: Bench) -> AsyncIterator[Tables]:
    import asyncpg

    async def skip_reset(_connection: object) -> None:
        """Replace the pool's reset, which would add a round trip to each request."""

    with postgres_server.started_server() as directory:
        async with asyncpg.create_pool(
            host=directory,
            user=postgres_server.USER,
            database="postgres",
            min_size=_CONNECTIONS,
            max_size=_CONNECTIONS,
            reset=skip_reset,
        ) as pool:
            await pool.execute(Tables.SCHEMA)
            yield Tables(pool)


def measure(bench: Bench) -> list[Curve]:
    systems: dict[str, System] = {"zray": _one_node, "replicated": _three_nodes}
    if missing := postgres_server.what_is_missing():
        note = f"This run has not measured PostgreSQL. Install {missing}."
    else:
        systems[POSTGRES] = _postgres
        note = f"The server is PostgreSQL {postgres_server.release()}."
    runs: dict[str, dict[str, list[Load]]] = {}
    for _ in range(1 if bench.quick else ROUNDS):
        for name, system in systems.items():
            for request, load in asyncio.run(_run_requests(bench, system)).items():
                runs.setdefault(request, {}).setdefault(name, []).append(load)
    rates = _table("per_s", "Requests per second", runs)
    rates.note = f"Medians of alternating runs. Each ratio is zray over PostgreSQL. {note}"
    curves = [
        rates,
        _table("p99_ms", "The 99th percentile of the latency, ms", runs),
        _table("cpu_us", "The machine's CPU time for one request, µs", runs),
        _table("disk_bytes", "Bytes written to disk for one request", runs),
    ]
    if missing:
        curves.append(Curve("skipped", POSTGRES, rows=[{"skipped": f"Install {missing}."}]))
    return curves


async def _run_requests(bench: Bench, system: System) -> dict[str, Load]:
    """Start a system without data, and measure each kind of request."""
    keys, hot, chats, length = (2000, 100, 10, 200) if bench.quick else (30_000, 1000, 100, 2000)
    pick, seconds = random.Random(0).randrange, bench.seconds(3)
    async with system(bench) as accounts:
        os.sync()  # The kernel would otherwise write earlier data during the measurement.
        loads = {"create an account": await run_clients(accounts.deposit, count=keys)}
        assert await accounts.read(keys - 1) == 1

        async def run(name: str, request: Callable[[], Awaitable[object]]) -> None:
            os.sync()
            loads[name] = await run_clients(lambda _number: request(), seconds=seconds)

        await run(f"write one of {hot:,}", lambda: accounts.deposit(pick(hot)))
        await run(f"write one of {keys:,}", lambda: accounts.deposit(pick(keys)))
        await run(f"read one of {hot:,}", lambda: accounts.read(pick(hot)))
        await run(f"read one of {keys:,}", lambda: accounts.read(pick(keys)))
        await run("transfer between two", lambda: accounts.transfer(pick(keys), pick(keys)))
        history = [{"number": number, "text": f"{number:0200}"} for number in range(length)]
        for key in range(chats):
            await accounts.append(key, history)
        await run(
            f"append to a history of {length:,} messages",
            lambda: accounts.append(pick(chats), history[-1:]),
        )
        await run("read a number beside that history", lambda: accounts.read(pick(chats)))
    return loads


def _table(field: str, title: str, runs: dict[str, dict[str, list[Load]]]) -> Curve:
    """Return one field of Load, with a row for each request and a column for each system."""
    curve = Curve(field, title)
    for request, by_system in runs.items():
        cells = {name: getattr(median_load(loads), field) for name, loads in by_system.items()}
        row: Row = {"request": request, **cells}
        if cells.get(POSTGRES) and field != "disk_bytes":  # The bytes of a read are only noise.
            row["ratio"] = cells["zray"] / cells[POSTGRES]
        curve.add(row)
    return curve
