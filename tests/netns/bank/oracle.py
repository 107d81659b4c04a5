"""Checks the accounts' ledgers against each other and against the tellers' logs."""

from __future__ import annotations

from collections import Counter
from typing import Any

from tests.netns.bank.accounts import ACCOUNTS, OPENING_BALANCE, Entry, Statement
from tests.netns.bank.teller import Order


class Oracle:
    """The whole history of a run. A method raises AssertionError if the history is illegal."""

    def __init__(self) -> None:
        self.ledgers: dict[str, list[Entry]] = {name: [] for name in ACCOUNTS}
        self.versions = {name: {0} for name in ACCOUNTS}
        """The versions of the class that each account may have now."""
        self.counts = Counter[str]()
        self._orders: dict[str, Order] = {}
        self._booked: dict[str, dict[tuple[int, bool], Entry]] = {}
        """The entries of each transfer, by hop and by whether they are credits."""
        self._unchecked: set[str] = set()
        self._acknowledged: list[Entry] = []
        """The entries that a teller or a payer has received since the last audit."""

    def add_log(self, kind: str, *fields: Any) -> None:
        """Record one line of a teller's log."""
        assert kind != "error", f"a transfer has failed with an unexpected error: {fields}"
        if kind == "order":
            order = Order(*fields[0])
            self._orders[order.transfer] = order
            self.counts["ordered"] += 1
        elif kind == "ack":
            entry = Entry(*fields[1])
            assert entry.transfer == fields[0], f"{fields[0]} got another call's reply: {entry}"
            self._acknowledged.append(entry)
            self.counts["acknowledged"] += 1
        elif kind == "unknown":
            self.counts[fields[1]] += 1

    def add_statement(self, name: str, statement: Statement) -> None:
        """Extend a ledger, and check that the statement contradicts no earlier one."""
        ledger, versions = self.ledgers[name], self.versions[name]
        assert statement.version in versions, f"{name} has version {statement.version}: {versions}"
        self.versions[name] = {statement.version}
        for entry in statement.entries:
            if entry.number <= len(ledger):
                self._check_kept(entry)
            else:
                self._append(ledger, entry)
        reported, known = (statement.count, statement.balance), (len(ledger), _balance(ledger))
        assert reported == known, f"{name} has (entries, balance) {reported}, but had {known}"
        self._acknowledged += [receipt for _debit, receipt in statement.receipts]

    def _append(self, ledger: list[Entry], entry: Entry) -> None:
        assert entry.number == len(ledger) + 1, f"entries are missing before {entry}"
        assert entry.balance == _balance(ledger) + entry.amount, f"wrong balance: {entry}"
        assert entry.transfer in self._orders, f"no teller has ordered {entry}"
        booked = self._booked.setdefault(entry.transfer, {})
        first = booked.setdefault((entry.hop, entry.amount > 0), entry)
        assert first is entry, f"booked twice: {first} and {entry}"
        ledger.append(entry)
        self._unchecked.add(entry.transfer)

    def _check_kept(self, entry: Entry) -> None:
        found = self.ledgers[entry.account][entry.number - 1 : entry.number]
        assert found == [entry], f"rolled back: {entry} was reported, and so was {found or 'none'}"

    def incomplete(self) -> list[list[Entry]]:
        """Return the entries of each transfer that is booked only in part."""
        return [
            [*self._booked[transfer].values()]
            for transfer in sorted(self._unchecked)
            if len(self._booked[transfer]) != 2 * len(self._orders[transfer].hops)
        ]

    def audit(self) -> None:
        """Check the invariants that hold while no call is in flight."""
        assert not self.incomplete(), f"booked only in part: {self.incomplete()[:3]}"
        for entry in self._acknowledged:
            self._check_kept(entry)
        for transfer in self._unchecked:
            self._check_transfer(self._orders[transfer], self._booked[transfer])
        total = sum(map(_balance, self.ledgers.values()))
        assert total == OPENING_BALANCE * len(ACCOUNTS), f"the total is {total}"
        self.counts["booked"] = len(self._booked)
        self._acknowledged.clear()
        self._unchecked.clear()

    def _check_transfer(self, order: Order, booked: dict[tuple[int, bool], Entry]) -> None:
        payer = order.payer
        assert order.amount in (0, -booked[0, False].amount), f"wrong amount: {order}, {booked}"
        for hop, (payee, _is_awaited) in enumerate(order.hops):
            debit, credit = booked[hop, False], booked[hop, True]
            found = [(each.account, each.other, each.checksum) for each in (debit, credit)]
            expected = [(payer, payee, order.checksum), (payee, payer, order.checksum)]
            assert found == expected, f"{order} is booked as {debit} and {credit}"
            assert debit.amount == -credit.amount, f"the amounts differ: {debit} and {credit}"
            payer = payee


def _balance(ledger: list[Entry]) -> int:
    return ledger[-1].balance if ledger else OPENING_BALANCE
