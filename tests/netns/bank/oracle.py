"""Checks the accounts' ledgers against each other and against the tellers' logs."""

from collections import Counter
from typing import Any

from tests.netns.bank.accounts import ACCOUNTS, DOOMED, OPENING_BALANCE, WAITING, Entry, Statement
from tests.netns.bank.teller import Order


class Oracle:
    """The whole history of a run. A method raises AssertionError if the history is illegal."""

    def __init__(self) -> None:
        self.ledgers: dict[str, list[Entry]] = {name: [] for name in ACCOUNTS}
        self.versions = {name: {0} for name in ACCOUNTS}
        """The versions of the class that each account may have now."""
        self.fee_max = 0
        self.deleted: set[str] = set()
        self.counts = Counter[str]()
        self._undone: set[str] = set()
        self._alone: dict[str, int] = {}
        """The amounts of the credits whose payers were killed after they had waited for them."""
        self._orders: dict[str, Order] = {}
        self._booked: dict[str, dict[tuple[int, bool], Entry]] = {}
        """The entries of each transfer, by hop and by whether they are credits."""
        self._unchecked: set[str] = set()
        self._acknowledged: list[Entry] = []
        """The entries that a teller or a payer has received since the last audit."""
        self._outcomes: dict[str, Entry | None] = {}
        """The first outcome of each transfer. None is that of a request that was cut short."""
        self._reads: list[tuple[str, int, int]] = []
        """The account, the number of entries and the balance in each read since the last audit."""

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
            self._add_outcome(entry.transfer, entry)
        elif kind == "cut short":
            self._add_outcome(fields[0], None)
        elif kind == "read":
            self._add_read(Entry(*fields[0]), *fields[1])
        elif kind == "unknown":
            self.counts[fields[1]] += 1
        elif kind in ("undone", "deleted"):
            (self._undone if kind == "undone" else self.deleted).add(fields[0])
            self.counts[kind] += 1

    def _add_outcome(self, transfer: str, outcome: Entry | None) -> None:
        kind = "cut short" if outcome is None else "acknowledged"
        self.counts["repeated outcomes" if transfer in self._outcomes else kind] += 1
        first = self._outcomes.setdefault(transfer, outcome)
        assert first == outcome, f"{transfer} has two outcomes: {first} and {outcome}"

    def _add_read(self, known: Entry, count: int, balance: int, rows: list[list[Any]]) -> None:
        """A read must have each acknowledged entry, and rows of the same commit as its state."""
        assert count >= known.number, f"a read after {known} has only {count} entries"
        entries = [Entry(*row) for row in rows]
        numbers = [each.number for each in entries]
        assert numbers == [*range(count - len(rows) + 1, count + 1)], f"torn: {count}, {entries}"
        self._acknowledged += entries
        self._reads.append((known.account, count, balance))
        self.counts["reads"] += 1

    def check_keys(self, keys: set[str]) -> None:
        assert not keys & self.deleted, f"deleted keys are back: {sorted(keys & self.deleted)}"

    def check_provider(self, lines: list[str]) -> None:
        """Each step has one id of its own, and all attempts of its method use one answer."""
        seen: dict[tuple[str, str], str] = {}
        for hop, kind, value in map(str.split, lines):
            assert seen.setdefault((hop, kind), value) == value, f"{hop} has a second {kind}"
        ids = [value for (_hop, kind), value in seen.items() if kind == "id"]
        assert len({*ids}) == len(ids), "two steps share an id"
        self.counts["steps"] = len(ids)
        self.counts["repeated steps or answers"] = len(lines) - len(seen)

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

    def _stands_alone(self, transfer: str) -> bool:
        """Return whether a kill may have undone the first debit, but not its awaited credit."""
        order = self._orders[transfer]
        is_awaited = order.hops[0][1] in WAITING
        return order.payer in DOOMED and is_awaited and (0, False) not in self._booked[transfer]

    def incomplete(self) -> list[tuple[Order, list[Entry]]]:
        """Return each transfer that is booked only in part, with its entries."""
        return [
            (self._orders[each], [*self._booked[each].values()])
            for each in sorted(self._unchecked)
            if len(self._booked[each]) + self._stands_alone(each)
            != 2 * len(self._orders[each].hops)
        ]

    def audit(self) -> None:
        """Check the invariants that hold while no call is in flight."""
        assert not self.incomplete(), f"booked only in part: {self.incomplete()[:3]}"
        for entry in self._acknowledged:
            self._check_kept(entry)
        for name, count, balance in self._reads:
            found = [each.balance for each in self.ledgers[name][count - 1 : count]]
            assert found == [balance], f"a dirty read of {name}: {balance} after {count} entries"
        for transfer in self._undone:
            debit = self._booked.get(transfer, {}).get((0, False))
            assert debit is None, f"a killed call has kept its state: {debit}"
        for transfer in sorted(self._unchecked):
            self._check_transfer(self._orders[transfer], self._booked[transfer])
        total = sum(map(_balance, self.ledgers.values())) - sum(self._alone.values())
        assert total == OPENING_BALANCE * len(ACCOUNTS), f"the total is {total}"
        self.counts["booked"] = len(self._booked)
        self._acknowledged.clear()
        self._reads.clear()
        self._unchecked.clear()

    def _check_transfer(self, order: Order, booked: dict[tuple[int, bool], Entry]) -> None:
        payer, first = order.payer, booked[0, True]
        self._alone.pop(order.transfer, None)
        if self._stands_alone(order.transfer):
            self._alone[order.transfer] = first.amount
            debit = first._replace(account=payer, other=first.account, amount=-first.amount)
            booked = {**booked, (0, False): debit}
        for hop, (payee, _how) in enumerate(order.hops):
            debit, credit = booked[hop, False], booked[hop, True]
            found = [(each.account, each.other, each.checksum) for each in (debit, credit)]
            expected = [(payer, payee, order.checksum), (payee, payer, order.checksum)]
            assert found == expected, f"{order} is booked as {debit} and {credit}"
            assert debit.amount == -credit.amount, f"the amounts differ: {order}, {debit}, {credit}"
            payer = payee
        fee = first.amount - order.amount
        assert not order.amount or 0 <= fee <= self.fee_max, f"wrong amount: {order}, {first}"


def _balance(ledger: list[Entry]) -> int:
    return ledger[-1].balance if ledger else OPENING_BALANCE
