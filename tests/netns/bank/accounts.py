"""Accounts that record whatever they are told, so that a lost or repeated call stays visible."""

from __future__ import annotations

import os
import random
import zlib
from pathlib import Path
from typing import Any, NamedTuple

import zray

NAMESPACE = "bank"
OPENING_BALANCE = 1_000_000
ACCOUNTS: dict[str, dict[str, str]] = {
    "a": {"recovery": "replay"},
    "b": {"recovery": "state"},
    "c": {"recovery": "replay", "isolation": "shared"},
    "d": {"recovery": "replay"},
    "e": {"recovery": "state", "isolation": "shared"},
    "f": {"recovery": "state"},
}
"""The options of each account. An account awaits only later ones, which prevents deadlocks."""
BALLAST_BYTES = {"d": 3 << 20}
"""Extra state, so that a journal takes several messages to copy."""

Hop = tuple[str, bool]
"""A payee, and whether its payer awaits the credit."""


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


class _Transfers:
    """The methods that all versions share."""

    name: str
    entries: list[Entry]
    receipts: list[tuple[int, Entry]]
    _book: Any

    def connect(self, peers: dict[str, Any]) -> None:
        self.peers = peers

    def pay(self, transfer: str, hops: list[Hop], amount: int, attachment: bytes) -> Entry:
        """Start a transfer and return its debit. An amount of 0 means a random one."""
        return self._send(transfer, 0, hops, amount or random.randint(1, 999), attachment)

    def credit(self, debit: tuple[str, str, int, int], hops: list[Hop], attachment: bytes) -> Entry:
        """Book a credit, and pass a random part of it on if hops remain."""
        payer, transfer, hop, amount = debit
        entry = self._book(transfer, hop, payer, amount, attachment)
        if hops:
            self._send(transfer, hop + 1, hops, random.randint(1, amount), attachment)
        return entry

    def archive(self, count: int) -> None:
        """Drop the entries that the oracle has, so that the state stays small."""
        self.entries = [entry for entry in self.entries if entry.number > count]
        self.receipts = [receipt for receipt in self.receipts if receipt[0] > count]

    def _send(
        self, transfer: str, hop: int, hops: list[Hop], amount: int, attachment: bytes
    ) -> Entry:
        (payee, is_awaited), *rest = hops
        entry = self._book(transfer, hop, payee, -amount, attachment)
        debit = (self.name, transfer, hop, amount)
        reply = self.peers[payee].credit.remote(debit, rest, attachment)
        if is_awaited:
            self.receipts.append((entry.number, zray.get(reply)))
        return entry


def account_class(version: int, *, is_broken: bool = False) -> Any:
    """Return a version of the class. Each version stores the balance with another offset.

    Args:
        is_broken: whether the migration fails, after it has changed the state that it was given.
    """

    class Account(_Transfers):
        def __init__(self, name: str, folder: str) -> None:
            self.name, self.folder = name, folder
            self.version, self.stored = version, OPENING_BALANCE + version
            self.ballast = bytes(BALLAST_BYTES.get(name, 0))
            self.count = 0
            self.entries: list[Entry] = []
            self.receipts: list[tuple[int, Entry]] = []
            self.peers: dict[str, Any] = {}

        def __zray_start__(self) -> None:
            Path(self.folder, f"{self.name}.pid").write_text(str(os.getpid()))

        def __setstate__(self, state: dict[str, Any]) -> None:
            vars(self).update(state)
            self.stored += version - self.version
            self.version = version
            if is_broken:
                self.entries.clear()
                raise ValueError("this migration is meant to fail")

        def statement(self) -> Statement:
            balance = self.stored - version
            return Statement(version, balance, self.count, self.entries[:], self.receipts[:])

        def _book(
            self, transfer: str, hop: int, other: str, amount: int, attachment: bytes
        ) -> Entry:
            self.stored += amount
            self.count += 1
            balance, checksum = self.stored - version, zlib.crc32(attachment)
            entry = Entry(self.name, self.count, transfer, hop, other, amount, balance, checksum)
            self.entries.append(entry)
            return entry

    return zray.remote(Account)


def open_account(name: str, folder: Path) -> None:
    """Create an account, and wait until it runs."""
    options = {"lifetime": "detached", "durable": True, "survives": "node", **ACCOUNTS[name]}
    if "isolation" not in options:
        options["scheduling_strategy"] = "SPREAD"
    cls = account_class(0).options(name=name, num_cpus=0, **options)
    zray.get(cls.remote(name, str(folder)).statement.remote(), timeout=60)
