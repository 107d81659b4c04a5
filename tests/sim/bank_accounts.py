"""The accounts of the simulated bank, which book whatever they are told and do not deduplicate.

A method that a teller may cancel books its debit and sends its credit without an await between
them, because a cancelled method keeps what it has done.
"""

import asyncio
from collections.abc import Iterator
from itertools import count
from typing import Any, NamedTuple

import pandas as pd

import zray
from tests.sim import programs

PARTS = 3
"""The number of entries that a stream or a split payment makes on each account."""
HOLD_S = 0.1


class Entry(NamedTuple):
    """One line of a statement."""

    operation: str
    amount: int
    balance: int


class RefusedError(Exception):
    """Undoes a call, because the restart policy lists it."""


def prefix_of(key: Any) -> str:
    """Return the prefix of an account's messages in the topic."""
    return f"{key!s:.40}:"


def topic() -> Any:
    return zray.topic("credits")


def _pause(seconds: float) -> None:
    """Wait for a task. Unlike a sleep, this is a wait that zray knows of."""
    zray.wait([programs.call.remote(programs.sleep, seconds)])


def _is_first_attempt(operation: str) -> bool:
    return programs.note_once(f"attempted {operation}")


def _check_reply(reply: Any, operation: str, amount: int) -> None:
    assert reply[1][:2] == (operation, amount), f"{operation} got the reply {reply}"


def _quote(operation: str) -> int:
    """Ask a provider that answers differently each time, and note the request."""
    programs.note(("quote", operation, zray.get_runtime_context().step_id))
    return next(each for each in count(1) if programs.note_once(f"quote {each} of {operation}"))


def _frame(amount: int) -> pd.DataFrame:
    return pd.DataFrame({"currency": ["EUR"], "amount": [amount]})


class Ledger:
    """A single actor, and the methods that keys share with it."""

    FEE = 0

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

    def statement(self) -> list[Entry]:
        return self.entries

    def fee(self) -> int:
        return self.FEE

    # -- calls -----------------------------------------------------------------------------------

    def send(self, operation: str, amount: int, other: Any, seconds: float = 0.0) -> Any:
        """Transfer with a one-way call."""
        other.book.remote(operation, amount)
        if seconds:
            programs.sleep(seconds)
        return self.book(operation, -amount)

    def send_and_wait(self, operation: str, amount: int, other: Any, seconds: float) -> Any:
        """Transfer with a one-way call, which must stay in the outbox during a wait."""
        other.book.remote(operation, amount)
        _pause(seconds)
        return self.book(operation, -amount)

    send_in_task = send_and_wait

    def pay(self, operation: str, amount: int, other: Any) -> Any:
        """Transfer with an awaited call. The turn waits between its two changes."""
        booked = self.book(operation, -amount)
        _check_reply(zray.get(other.book.remote(operation, amount)), operation, amount)
        return booked

    def charge(self, operation: str, amount: int, other: Any, seconds: float) -> Any:
        """Pay with the fee of this code, and leave time for a change of code."""
        booked = Ledger.pay(self, operation, amount + self.FEE, other)
        _pause(seconds)
        return booked

    def gamble(self, operation: str, _amount: int, other: Any) -> Any:
        """Pay an amount that depends on the clock and on the global generator."""
        amount = 1 + programs.generator().randrange(1000) + int(programs.now() * 1000)
        return Ledger.pay(self, operation, amount, other)

    def book_frame(self, operation: str, frame: pd.DataFrame) -> Any:
        return self.book(operation, int(frame["amount"].sum()))

    def _debit_of(self, operation: str) -> Any:
        debits = (each for each in enumerate(self.entries) if each[1].operation == operation)
        return next(debits, None)

    def exchange(self, operation: str, amount: int, other: Any, seconds: float) -> Any:
        """Pay at a provider's rate, and book the debit last. A teller may repeat this order."""
        if booked := self._debit_of(operation):
            return booked
        amount *= zray.step(_quote, operation)
        programs.note(("quote", operation, "used"))
        zray.get(other.book_frame.remote(operation, _frame(amount)))
        zray.step(lambda: zray.get(programs.call.remote(programs.sleep, seconds)))
        return self.book(operation, -amount)

    def overlap(self, operation: str, amount: int, other: Any) -> Any:
        """Keep the reference of a credit, and wait for a task that ends after that credit."""
        credit = other.book_and_note.remote(operation, amount)
        zray.get(programs.call.remote(programs.await_note, f"booked {operation}"))
        _check_reply(zray.get(credit), operation, amount)
        return self.book(operation, -amount)

    def book_and_note(self, operation: str, amount: int) -> Any:
        programs.note_once(f"booked {operation}")
        return self.book(operation, amount)

    def relay(self, others: list[Any]) -> None:
        """Wait for a chain of calls."""
        if others:
            zray.get(others[0].relay.remote(others[1:]))

    # -- timers and topics -----------------------------------------------------------------------

    def schedule(self, operation: str, amount: int, other: Any, seconds: float) -> Any:
        """Transfer with a timer."""
        self.timers[operation] = other.book.options(after=seconds).remote(operation, amount)
        return self.book(operation, -amount)

    def reconsider(self, operation: str, amount: int, other: Any) -> Any:
        """Set a timer and cancel it, and transfer at once."""
        zray.cancel(other.book.options(after=0.01).remote(operation, amount))
        return Ledger.send(self, operation, amount, other)

    def listen(self, method: str = "on_credit") -> None:
        own = getattr(zray.get_runtime_context().current_actor, method)
        topic().subscribe(own, prefix=prefix_of(self.key))

    def publish(self, operation: str, amount: int, key: Any) -> Any:
        """Transfer with a message of a topic."""
        topic().publish(prefix_of(key), (operation, amount))
        return self.book(operation, -amount)

    def on_credit(self, _prefix: str, credit: tuple[str, int]) -> None:
        self.book(*credit)

    # -- streams ---------------------------------------------------------------------------------

    def withdraw(self, operation: str, amount: int) -> Iterator[Any]:
        """Yield debits. A repeat yields others if another caller's call has come before it."""
        for part in range(PARTS):
            yield self.book(operation, -amount - part)

    def hand_out(self, operation: str, amount: int) -> Iterator[int]:
        """Book debits and yield their amounts, which are the same in a repeat."""
        for part in range(PARTS):
            yield -self.book(operation, -amount - part)[1].amount

    def drain(self, operation: str, amount: int, other: Any) -> list[Any]:
        """Book a credit for each item of another account's stream."""
        items = other.hand_out.remote(operation, amount)
        return [self.book(operation, zray.get(each)) for each in items]

    def lines(self, count: int) -> Iterator[Entry]:
        yield from self.entries[:count]


class Account(Ledger):
    """A key with plain methods."""

    @zray.method(batch_size=3, batch_wait=0.005)
    def book_together(self, operations: list[str], amounts: list[int]) -> list[Any]:
        return list(map(self.book, operations, amounts))

    @zray.method(batch_size=3, batch_wait=0.005)
    def on_credits(self, prefixes: list[str], credits: list[Any]) -> list[None]:
        return list(map(self.on_credit, prefixes, credits))

    # -- calls that run twice --------------------------------------------------------------------

    def hesitate(self, operation: str, amount: int, other: Any) -> Any:
        """Transfer, but have the first attempt undone after it has made its calls."""
        booked = Ledger.schedule(self, operation, amount, other, 0.001)
        if _is_first_attempt(operation):
            other.book.remote(operation, amount)
            raise RefusedError
        return booked

    def charge_twice(self, operation: str, amount: int, other: Any, seconds: float) -> Any:
        """Pay and wait, but have the first attempt undone."""
        booked = Ledger.charge(self, operation, amount, other, seconds)
        if _is_first_attempt(operation):
            raise RefusedError
        return booked

    def drain_twice(self, operation: str, amount: int, other: Any) -> list[Any]:
        """Drain a stream, but have the first attempt undone."""
        booked = Ledger.drain(self, operation, amount, other)
        if _is_first_attempt(operation):
            raise RefusedError
        return booked

    def waver(self, operation: str, amount: int, other: Any) -> Any:
        """Pay, have that attempt undone, and ask for another amount in the next."""
        is_first = _is_first_attempt(operation)
        booked = Ledger.pay(self, operation, amount + is_first, other)
        if is_first:
            raise RefusedError
        return booked

    def waver_in_frame(self, operation: str, amount: int, other: Any) -> Any:
        is_first = _is_first_attempt(operation)
        zray.get(other.book_frame.remote(operation, _frame(amount + is_first)))
        if is_first:
            raise RefusedError
        return self.book(operation, -amount)

    def split(self, operation: str, amount: int, other: Any) -> list[Any]:
        """Pay in parts, have that attempt undone, and pay them in reverse order in the next."""
        is_first = _is_first_attempt(operation)
        parts = sorted(range(amount, amount + PARTS), reverse=is_first)
        booked = [Ledger.pay(self, operation, part, other) for part in parts]
        if is_first:
            raise RefusedError
        return booked

    # -- references and interleaving -------------------------------------------------------------

    def file(self, name: str, papers: list[Any]) -> None:
        """Store a reference, and some bulk that makes the shard write its database."""
        self.papers[name] = papers[0], bytes(20_000)

    def read(self, name: str) -> Any:
        return zray.get(self.papers.pop(name)[0])

    def hold(self, name: str, timeout_s: float) -> None:
        """Wait until another key has run glance(), or until the timeout."""
        programs.note((name, "begins", programs.getpid()))
        task = programs.call.remote(programs.await_note, (name, "glanced"))
        zray.wait([task], timeout=timeout_s)
        programs.note((name, "ends", programs.getpid()))

    def glance(self, name: str) -> None:
        """Note whether this call runs in the middle of a hold() of the same process."""
        began, ended = (
            programs.is_noted((name, each, programs.getpid())) for each in ("begins", "ends")
        )
        if began and not ended:
            programs.note((name, "interleaved"))
        programs.note((name, "glanced"))


class AsyncAccount(Account):
    """A key with async methods, whose shard therefore runs an event loop."""

    __zray_transient__ = ["haunting"]

    async def __zray_start__(self) -> None:
        await asyncio.sleep(0)

    async def __ray_shutdown__(self) -> None:
        await asyncio.sleep(0)

    async def send(self, operation: str, amount: int, other: Any, seconds: float = 0.0) -> Any:
        booked = Ledger.send(self, operation, amount, other)
        await asyncio.sleep(seconds)
        return booked

    send_and_wait = send

    async def send_in_task(self, operation: str, amount: int, other: Any, seconds: float) -> Any:
        """Transfer in a task, to which asyncio.wait() does not pass a cancellation."""

        async def transfer() -> Any:
            await asyncio.sleep(seconds)
            return Ledger.send(self, operation, amount, other)

        (done,), _pending = await asyncio.wait([asyncio.create_task(transfer())])
        return done.result()

    async def pay(self, operation: str, amount: int, other: Any) -> Any:
        async def credit() -> Any:
            return await other.book.remote(operation, amount)

        booked = self.book(operation, -amount)
        reply, _none = await asyncio.gather(credit(), asyncio.sleep(0.001))
        _check_reply(reply, operation, amount)
        return booked

    async def charge(self, operation: str, amount: int, other: Any, seconds: float) -> Any:
        booked = self.book(operation, -amount - self.FEE)
        _check_reply(
            await other.book.remote(operation, amount + self.FEE), operation, amount + self.FEE
        )
        await asyncio.sleep(seconds)
        return booked

    async def exchange(self, operation: str, amount: int, other: Any, seconds: float) -> Any:
        async def quote() -> int:
            await asyncio.sleep(0.001)
            return _quote(operation)

        if booked := self._debit_of(operation):
            return booked
        rate, _none = await asyncio.gather(zray.step(quote), zray.step(asyncio.sleep, 0.002))
        programs.note(("quote", operation, "used"))
        await other.book_frame.remote(operation, _frame(amount * rate))
        await asyncio.sleep(seconds)
        return self.book(operation, -amount * rate)

    async def relay(self, others: list[Any]) -> None:
        if others:
            await others[0].relay.remote(others[1:])

    async def hand_out(self, operation: str, amount: int) -> Any:
        for each in Ledger.hand_out(self, operation, amount):
            await asyncio.sleep(0.001)
            yield each

    async def drain(self, operation: str, amount: int, other: Any) -> list[Any]:
        items = other.hand_out.remote(operation, amount)
        return [self.book(operation, await each) async for each in items]

    async def lines(self, count: int) -> Any:
        for entry in self.entries[:count]:
            yield entry

    async def split(self, operation: str, amount: int, other: Any) -> list[Any]:
        """Pay in concurrent tasks, which reach their calls in reverse order in the next attempt."""
        is_first, booked = _is_first_attempt(operation), []

        async def pay(part: int) -> None:
            await asyncio.sleep(0.002 * (PARTS - part if is_first else part))
            booked.append(self.book(operation, -amount - part))
            reply = await other.book.remote(operation, amount + part)
            _check_reply(reply, operation, amount + part)

        await asyncio.gather(*map(pay, range(PARTS)))
        if is_first:
            raise RefusedError
        return booked

    async def haunt(self) -> None:
        """Start a task that calls this key after the key's deletion, unless zray has ended it."""
        own = zray.get_runtime_context().current_actor

        async def call_later() -> None:
            while not programs.is_noted(f"deleted {self.key}"):
                await asyncio.sleep(0.02)
            own.book.remote("ghost", 1)

        self.haunting = asyncio.create_task(call_later())


def with_fee(cls: type, fee: int) -> type:
    """Return an edited version of a class. It is pickled by value, as a class of a script is."""
    return type(f"Edited{cls.__name__}", (cls,), {"FEE": fee})
