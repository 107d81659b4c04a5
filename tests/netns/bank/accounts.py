"""Accounts that record whatever they are told, so that a lost or repeated call stays visible."""

import asyncio
import os
import random
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd

import zray
from tests.netns.hosts import HOME
from zray.protocol import knobs

NAMESPACE = "bank"
OPENING_BALANCE = 1_000_000
SINGLES: dict[str, dict[str, str]] = {
    "a": {"recovery": "replay"},
    "async": {"recovery": "state"},
    "b": {"recovery": "state"},
    "c": {"recovery": "replay", "isolation": "shared"},
    "d": {"recovery": "replay"},
    "e": {"recovery": "state", "isolation": "shared"},
}
"""The options of each single actor. An account whose name begins with "async" has async methods."""
GROUPS = ("async_keys", "plain_keys")
"""The names of the KeyedActors. The name of a key begins with that of its group and a dot."""
SHARDS = 2
DOOMED = tuple(f"{group}.doomed" for group in GROUPS)
"""The keys that tellers kill. They receive no credits, because a kill would fail those too."""
KEYS = tuple(f"{group}.{number}" for number in range(4) for group in GROUPS)
PAYEES = (*KEYS, *SINGLES)
ACCOUNTS = (*DOOMED, *PAYEES)
"""All accounts. An account waits only for later ones, which prevents deadlocks."""
LARGE_BYTES = 1 << 14 if os.environ.get(knobs.VALUES_VARIABLE) else 1 << 20
"""The size of some attachments. With tiny limits, a megabyte takes hundreds of round trips."""
BALLAST_BYTES = {"d": 3 * LARGE_BYTES}
"""Extra state, so that a journal takes several messages to copy."""
TARIFF = "bank_tariff"
"""The module whose FEE the checker edits."""
WAITING = ("awaited", "drains", "steps")
PROVIDER_LOG = f"{HOME}/provider.log"
GHOST_S = 3.0
"""The time after which the timer or the task of a guest would call it."""

Hop = tuple[str, str]
"""A payee, and the ingredient by which its credit travels, such as "one_way" or "topics"."""
Debit = tuple[str, str, int, int]
"""The payer, the transfer, the number of the hop, and the amount."""


class Entry(NamedTuple):
    """One line of a ledger."""

    account: str
    number: int
    transfer: str
    hop: int
    other: str
    amount: int
    """Negative for a debit."""
    balance: int
    checksum: int
    """The CRC of the transfer's attachment."""


class Statement(NamedTuple):
    """An account's state, without the entries that have been archived."""

    version: int
    balance: int
    count: int  # type: ignore[assignment]
    entries: list[Entry]
    receipts: list[tuple[int, Entry]]
    """The replies to awaited credits, each after the number of its debit."""


def actor_of(account: str) -> str:
    """Return the name of the single actor or the KeyedActors that has an account."""
    return account.partition(".")[0]


def pid_file(account: str) -> str:
    return f"/tmp/{account}.pid"


def _topic() -> Any:
    return zray.topic("credits", namespace=NAMESPACE)


def _log_for_provider(debit: Debit, kind: str, value: object) -> None:
    with open(PROVIDER_LOG, "a") as file:
        file.write(f"{debit[1]}/{debit[2]} {kind} {value}\n")


def _quote(debit: Debit) -> int:
    """Ask a provider that answers differently each time."""
    _log_for_provider(debit, "id", zray.get_runtime_context().step_id)
    time.sleep(0.002)
    return random.Random().randint(1, 999)


def _frame(debit: Debit, amount: int) -> pd.DataFrame:
    _log_for_provider(debit, "answer", amount)
    return pd.DataFrame([(*debit[:3], amount)], columns=["payer", "transfer", "hop", "amount"])


class _Transfers:
    """The plain methods that all versions share."""

    name: str
    entries: zray.StoredList[Entry]
    receipts: zray.StoredDict[int, Entry]
    _book: Any
    _fee: Any

    def connect(self, peers: dict[str, Any]) -> None:
        self.peers = peers
        self._subscribe("on_credit")

    def _subscribe(self, method: str) -> None:
        own = getattr(zray.get_runtime_context().current_actor, method)
        _topic().subscribe(own, prefix=f"{self.name}:")

    def pay(
        self, transfer: str, hops: list[Hop], amount: int, attachment: bytes, pause_s: float
    ) -> Entry:
        """Start a transfer and return its debit. An amount of 0 means a random one."""
        entry = self._send(transfer, 0, hops, amount or random.randint(1, 999), attachment)
        time.sleep(pause_s)
        return entry

    def credit(self, debit: Debit, hops: list[Hop], attachment: bytes) -> Entry:
        """Book a credit, and pass a random part of it on if hops remain."""
        payer, transfer, hop, amount = debit
        entry = self._book(transfer, hop, payer, amount, attachment)
        if hops:
            self._send(transfer, hop + 1, hops, random.randint(1, amount), attachment)
        return entry

    def credit_frame(self, frame: pd.DataFrame, *rest: Any) -> Entry:
        return self.credit(next(frame.itertuples(index=False, name=None)), *rest)

    def on_credit(self, _prefix: str, message: tuple[Debit, list[Hop], bytes]) -> None:
        self.credit(*message)

    def invoice(self, debit: Debit, attachment: bytes) -> Iterator[int]:
        """Book a credit, and yield its amount in parts. The payer books their sum."""
        payer, transfer, hop, amount = debit
        self._book(transfer, hop, payer, amount, attachment)
        yield from (amount // 3, amount // 3, amount - amount // 3 * 2)

    def relay(self, others: list[Any]) -> None:
        """Wait for a chain of calls."""
        if others:
            zray.get(others[0].relay.remote(others[1:]))

    def announce(self, guest: str) -> None:
        _topic().publish(f"{guest}:", None)

    def archive(self, count: int) -> None:
        """Drop the entries that the oracle has, so that the state stays small."""
        del self.entries[: sum(entry.number <= count for entry in self.entries)]
        for number in [each for each in self.receipts if each <= count]:
            del self.receipts[number]

    def _send(
        self, transfer: str, hop: int, hops: list[Hop], amount: int, attachment: bytes
    ) -> Entry:
        (payee, how), debit = hops[0], (self.name, transfer, hop, amount + self._fee())
        if how == "steps":
            frame = _frame(debit, amount := zray.step(_quote, debit))
            zray.get(self.peers[payee].credit_frame.remote(frame, hops[1:], attachment))
            return self._book(transfer, hop, payee, -amount, attachment)
        if how == "drains":
            parts = zray.get(list(self.peers[payee].invoice.remote(debit, attachment)))
            return self._book(transfer, hop, payee, -sum(parts), attachment)
        entry, reply = self._debit(debit, hops, attachment)
        if reply is not None:
            self.receipts[entry.number] = zray.get(reply)
        return entry

    def _debit(self, debit: Debit, hops: list[Hop], attachment: bytes) -> tuple[Entry, Any]:
        """Book a debit and send its credit in one step. Return the reference to wait for too."""
        (payee, how), *rest = hops
        _payer, transfer, hop, amount = debit
        entry = self._book(transfer, hop, payee, -amount, attachment)
        if how == "topics":
            _topic().publish(f"{payee}:", (debit, rest, attachment))
            return entry, None
        credit = self.peers[payee].credit
        if how == "timers":
            credit = credit.options(after=0.05)
        reply = credit.remote(debit, rest, attachment)
        return entry, reply if how == "awaited" else None


class _AsyncTransfers(_Transfers):
    """The same transfers with async methods."""

    async def pay(
        self, transfer: str, hops: list[Hop], amount: int, attachment: bytes, pause_s: float
    ) -> Entry:
        entry = await self._send(transfer, 0, hops, amount or random.randint(1, 999), attachment)
        await asyncio.sleep(pause_s)
        return entry

    async def credit(self, debit: Debit, hops: list[Hop], attachment: bytes) -> Entry:
        payer, transfer, hop, amount = debit
        entry = self._book(transfer, hop, payer, amount, attachment)
        if hops:
            await self._send(transfer, hop + 1, hops, random.randint(1, amount), attachment)
        return entry

    async def on_credit(self, _prefix: str, message: tuple[Debit, list[Hop], bytes]) -> None:
        await self.credit(*message)

    async def invoice(self, debit: Debit, attachment: bytes) -> Any:
        for part in _Transfers.invoice(self, debit, attachment):
            await asyncio.sleep(0)
            yield part

    async def relay(self, others: list[Any]) -> None:
        if others:
            await others[0].relay.remote(others[1:])

    async def _send(
        self, transfer: str, hop: int, hops: list[Hop], amount: int, attachment: bytes
    ) -> Entry:
        (payee, how), debit = hops[0], (self.name, transfer, hop, amount + self._fee())
        if how == "steps":
            frame = _frame(debit, amount := await zray.step(asyncio.to_thread, _quote, debit))
            await self.peers[payee].credit_frame.remote(frame, hops[1:], attachment)
            return self._book(transfer, hop, payee, -amount, attachment)
        if how == "drains":
            items = self.peers[payee].invoice.remote(debit, attachment)
            parts = [await each async for each in items]
            return self._book(transfer, hop, payee, -sum(parts), attachment)
        if how == "tasks":  # asyncio.wait() does not pass a cancellation on to the task.
            task = asyncio.create_task(self._debit_later(debit, hops, attachment))
            await asyncio.wait([task])
            return task.result()
        entry, reply = self._debit(debit, hops, attachment)
        if reply is not None:
            self.receipts[entry.number] = await reply
        return entry

    async def _debit_later(self, debit: Debit, hops: list[Hop], attachment: bytes) -> Entry:
        await asyncio.sleep(0.02)
        return self._debit(debit, hops, attachment)[0]


class _Reads:
    """The read-only method of a key. A single actor cannot have one."""

    count: int
    entries: zray.StoredList[Entry]
    _balance: Any

    @zray.method(read_only=True)
    def view(self) -> tuple[int, int, list[Entry]]:
        """Return the number of entries, the balance, and the last entries."""
        return self.count, self._balance(), self.entries[-3:]


class _Guest:
    """The methods of a key that a teller is about to delete."""

    __zray_transient__ = ["ghost"]
    _subscribe: Any

    def move_in(self, ingredient: str) -> None:
        """Start something that creates this key again, unless the deletion ends it."""
        own = zray.get_runtime_context().current_actor

        async def call_later() -> None:
            await asyncio.sleep(GHOST_S)
            own.statement.remote()

        if ingredient == "deletes":
            own.statement.options(after=GHOST_S).remote()
            self._subscribe("on_news")
        elif ingredient == "deleted_subscribers":
            self._subscribe("on_batch_of_news")
        else:
            self.ghost = asyncio.create_task(call_later())

    def on_news(self, _prefix: str, _value: None) -> None:
        return

    @zray.method(batch_size=3, batch_wait=0.005)
    def on_batch_of_news(self, _prefixes: list[str], values: list[None]) -> list[None]:
        return values


def account_class(actor: str, version: int, *, is_broken: bool = False) -> type:
    """Return a version of an actor's class, with its own fee and its own offset of the balance.

    Args:
        is_broken: whether the migration fails, after it has changed the state that it was given.
    """
    tariff = __import__(TARIFF)
    transfers = _AsyncTransfers if actor.startswith("async") else _Transfers

    class Account(transfers, *[_Reads, _Guest] * (actor in GROUPS)):
        def __init__(self, name: str) -> None:
            self.name = name
            self.version, self.stored = version, OPENING_BALANCE + version
            self.ballast = bytes(BALLAST_BYTES.get(name, 0))
            self.count = 0
            # In a single actor, these are stored as a plain list and a plain dict.
            self.entries: zray.StoredList[Entry] = zray.StoredList()
            self.receipts: zray.StoredDict[int, Entry] = zray.StoredDict()
            self.peers: dict[str, Any] = {}

        def __zray_start__(self) -> None:
            if self.name in ACCOUNTS:
                Path(pid_file(self.name)).write_text(str(os.getpid()))

        def __setstate__(self, state: dict[str, Any]) -> None:
            vars(self).update(state)
            self.stored += version - self.version
            self.version = version
            if is_broken:
                self.entries.clear()
                raise ValueError("this migration is meant to fail")

        def statement(self) -> Statement:
            """This is not read-only, so it also shows that the account's mailbox advances."""
            receipts = [*self.receipts.items()]
            return Statement(version, self._balance(), self.count, self.entries[:], receipts)

        def _balance(self) -> int:
            return self.stored - version

        def _fee(self) -> int:
            return version + tariff.FEE

        def _book(
            self, transfer: str, hop: int, other: str, amount: int, attachment: bytes
        ) -> Entry:
            self.stored += amount
            self.count += 1
            balance, checksum = self._balance(), zlib.crc32(attachment)
            entry = Entry(self.name, self.count, transfer, hop, other, amount, balance, checksum)
            self.entries.append(entry)
            return entry

    return Account


def open_single(name: str) -> None:
    """Create a single actor, and wait until it runs."""
    options = {"lifetime": "detached", "durable": True, "survives": "node", **SINGLES[name]}
    if "isolation" not in options:
        options["scheduling_strategy"] = "SPREAD"
    cls = zray.remote(account_class(name, 0)).options(name=name, num_cpus=0, **options)
    zray.get(cls.remote(name).statement.remote(), timeout=60)


def open_group(name: str, version: int, options: dict[str, Any]) -> zray.KeyedActors:
    """Create a group of keys, or open it as any later run of a user's program does."""
    cls = account_class(name, version)
    return zray.KeyedActors(cls, name=name, shards=SHARDS, durable=True, survives="node", **options)


class Directory:
    """Looks accounts up by name, once for each actor."""

    def __init__(self) -> None:
        self.actors: dict[str, Any] = {}

    def actor(self, name: str) -> Any:
        if name not in self.actors:
            self.actors[name] = zray.get_actor(name)
        return self.actors[name]

    def __getitem__(self, account: str) -> Any:
        actor = self.actor(actor_of(account))
        return actor if account in SINGLES else actor[account]
