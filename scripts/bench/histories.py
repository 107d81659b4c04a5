"""Histories: stored collections of growing length, and the cost of a request id."""

import asyncio
import os
import random
import tempfile
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

import psutil

import zray
from scripts.bench.bench_node import Bench, started_node
from scripts.bench.closed_loop import Load, median_load, run_clients
from scripts.bench.curve import Curve

TITLE = "Stored collections and request ids"
ABOUT = """One asyncio process keeps 32 requests in flight to durable keys. A message is a dict of
about 250 bytes. The CPU time is that of the whole machine."""
TIME_LIMIT_S = 900.0
ROUNDS = 3
_FILLED_PER_CALL = 10_000


def _message(number: int) -> dict[str, Any]:
    return {"number": number, "text": f"{number:0200}"}


class Chat:
    def __init__(self, _key: int) -> None:
        self.messages = zray.StoredList[dict[str, Any]]()
        self.users = zray.StoredDict[int, dict[str, int]]()

    def fill(self, start: int, stop: int) -> None:
        self.messages += map(_message, range(start, stop))
        self.users.update((each, {"count": 0}) for each in range(start, stop))

    def append(self, message: dict[str, Any]) -> None:
        self.messages.append(message)

    def count(self, user: int) -> None:
        self.users[user]["count"] += 1

    @zray.method(read_only=True)
    def last_ten(self) -> list[dict[str, Any]]:
        return self.messages[-10:]

    def pid(self) -> int:
        return os.getpid()


class Wallet:
    def __init__(self, _key: int) -> None:
        self.cents = 0

    def deposit(self, cents: int) -> int:
        self.cents += cents
        return self.cents


def measure(bench: Bench) -> list[Curve]:
    lengths = Curve(
        "length",
        "Requests to one key",
        size="items",
        group="request",
        per_unit=("CPU µs", "disk B", "shard MB"),
        note="Each length has a new shard, which restarts after it is filled. Its memory leaves out"
        " the pages of its file, which the kernel can evict.",
        reasons={"change one of the dict's values, disk B": "each change dirties another page"},
    )
    with started_node(bench):
        for length in bench.sizes(10, 1000, 100_000, 1_000_000, quick=1000):
            asyncio.run(_measure_length(bench, length, lengths))
        return [lengths, asyncio.run(_measure_ids(bench))]


async def _load(bench: Bench, request: Callable[[], Awaitable[object]]) -> Load:
    os.sync()  # The kernel would otherwise write earlier data during the measurement.
    return await run_clients(lambda _number: request(), seconds=bench.seconds(2))


async def _measure_length(bench: Bench, length: int, curve: Curve) -> None:
    pick = random.Random(0).randrange
    with tempfile.TemporaryDirectory(dir=bench.folder) as directory:
        chats = zray.KeyedActors(Chat, name="chats", shards=1, durable=directory)
        chat = chats[0]
        for start in range(0, length, _FILLED_PER_CALL):
            await chat.fill.remote(start, min(length, start + _FILLED_PER_CALL))
        zray.kill(chats, no_restart=False)
        shard = psutil.Process(await chat.pid.remote())
        requests = {
            "read the last ten": chat.last_ten.remote,
            "append": lambda: chat.append.remote(_message(0)),
            "change one of the dict's values": lambda: chat.count.remote(pick(length)),
        }
        for name, request in requests.items():
            load = median_load([await _load(bench, request) for _ in range(ROUNDS)])
            memory = shard.memory_info()
            curve.add(
                {"request": name, "items": length, "per s": load.per_s, "CPU µs": load.cpu_us},
                {"disk B": load.disk_bytes, "shard MB": (memory.rss - memory.shared) / 1e6},
            )
        chats.close(delete_state=True)


async def _measure_ids(bench: Bench) -> Curve:
    curve = Curve(
        "ids",
        "Writes to 1,000 keys in two shards",
        note="Medians of alternating runs. Each id is a random UUID. The ratio is of the times.",
    )
    pick = random.Random(0).randrange
    with tempfile.TemporaryDirectory(dir=bench.folder) as directory:
        wallets = zray.KeyedActors(Wallet, name="wallets", shards=2, durable=directory)

        def with_id() -> Any:
            return wallets[pick(1000)].deposit.options(request_id=uuid.uuid4().hex).remote(1)

        requests = {"plain": lambda: wallets[pick(1000)].deposit.remote(1), "request id": with_id}
        runs = [[await _load(bench, each) for each in requests.values()] for _ in range(ROUNDS)]
        wallets.close(delete_state=True)
    loads = [*map(median_load, zip(*runs, strict=True))]
    for name, load in zip(requests, loads, strict=True):
        curve.add(
            {"write": name, "per s": load.per_s, "CPU µs": load.cpu_us},
            {"disk B": load.disk_bytes, "ratio": loads[0].per_s / load.per_s},
        )
    return curve
