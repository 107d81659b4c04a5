"""Who makes a call that may be made again, and which of its calls to that actor it is.

What    A task runs again when its worker has died, and so does the call that ran in an actor that
        comes back. Both repeat their calls. Marks gives each a mark that stays the same: its
        maker (the task, or the call) and its position among the maker's calls to one actor. An
        actor that knows calls again (dedup_table.py) is told which makers are over for good.
        The mark stands in the call's name on the wire, where nobody else looks for it.
Never   sends, or knows what runs: who makes a call says for whom.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from hashlib import blake2b

from zray._records import define
from zray.protocol.ids import object_id
from zray.protocol.packing import packb, unpackb

Maker = bytes
"""16 bytes: the id of a task, or what maker_of() makes of a call."""
_ONE_BYTE = b"\x94"
"""How msgpack begins a list of four."""
_LIST_OF_THREE, _EIGHT_BYTES = b"\x93", b"\xcf"
POSITION_BYTES = 8
"""A marked name ends with the position; what stands before it is the same for all calls of a method
that one maker makes. So neither side packs or reads that for each."""


@define
class Mark:
    """Of one call."""

    maker: Maker
    """b"" of a call that only says who is over."""
    position: int
    over: list[Maker]
    """That will make no call again: the actor may forget theirs."""


def with_mark(method: str | bytes, mark: Mark) -> bytes:
    """Return a method's wire name with a mark in it."""
    return named_by(method, mark.maker, mark.over) + mark.position.to_bytes(POSITION_BYTES, "big")


def named_by(method: str | bytes, maker: Maker, over: list[Maker]) -> bytes:
    """Return what with_mark() does but for the position, which follows."""
    mark = packb(over) + packb(maker) + _EIGHT_BYTES
    return _beginning(method) + _LIST_OF_THREE + mark


@lru_cache(maxsize=1024)
def _beginning(method: str | bytes) -> bytes:
    if isinstance(method, bytes):
        return _ONE_BYTE + method[1:]  # It is a list of three, and its first byte says so.
    name, _at, group = method.partition("@")
    return _ONE_BYTE + packb(name) + packb(group) + packb({})


def mark_of(method: str | bytes) -> tuple[str | bytes, Mark | None]:
    """Return a wire name without its mark, and that."""
    if isinstance(method, str) or method[:1] != _ONE_BYTE:
        return method, None
    name, group, overrides, (over, maker, position) = unpackb(method)
    mark = Mark(maker, position, over)
    if overrides:
        return packb((name, group, overrides)), mark
    return f"{name}@{group}" if group else name, mark


def maker_of(actor: bytes, caller: bytes, number: int, mark: Mark | None) -> Maker:
    """Return what an actor's call is known by as a maker of others.

    Args:
        actor: which runs it.
        caller: whose call it is.
        number: that the caller gave it, which stays where it sends the call again.
        mark: of the call, where it has one: its caller may be another process the next time.
    """
    if mark is None or not mark.maker:
        return object_id(caller, number)
    return blake2b(packb([actor, mark.maker, mark.position]), digest_size=16).digest()


@define
class _Made:
    """What one maker has called."""

    counts: dict[bytes, int]
    """Calls by actor."""
    numbers: dict[bytes, int]
    """The last call to each, as this process numbers it."""


class Marks:
    """The makers of one worker, and their calls to actors that know them again."""

    def __init__(self) -> None:
        self._maker: Maker = b""
        self._run: object = None
        self._made = _Made({}, {})
        self._ended: dict[Maker, _Made] = {}
        """Those that may have to run again still: what came of them may not have left."""
        self._over: dict[bytes, dict[Maker, None]] = {}
        """By actor, those that it has not been told of."""

    @property
    def has_news(self) -> bool:
        """Whether an actor is to be told of something, sooner or later."""
        return bool(self._maker or self._ended or self._over)

    def begin(self, maker: Maker, run: object = None) -> bool:
        """Who calls now; returns whether others have ended that had called before.

        Args:
            maker: whose calls follow.
            run: in which of its runs: the same task may run again here, and repeats its calls.
        """
        if maker == self._maker and run is self._run:
            return False
        self.end()
        self._maker, self._run = maker, run
        self._ended.pop(maker, None)
        for makers in self._over.values():
            makers.pop(maker, None)
        return bool(self._ended)

    def next(self, actor: bytes) -> Mark:
        """Who has begun calls an actor: return the mark of that call."""
        position = self._made.counts[actor] = self._made.counts.get(actor, 0) + 1
        return Mark(self._maker, position, list(self._over.pop(actor, ())))

    def count(self, actor: bytes) -> int:
        """Do as next(), where the same maker has called that actor before: return the position."""
        counts = self._made.counts
        counts[actor] = position = counts[actor] + 1
        return position

    def of(self, position: int) -> Mark:
        """Return the mark that count() has made."""
        return Mark(self._maker, position, [])

    def called(self, actor: bytes, number: int) -> None:
        """The call has this number."""
        self._made.numbers[actor] = number

    def not_called(self, actor: bytes, mark: Mark) -> None:
        """It was refused before it was a call."""
        if self._maker == mark.maker and self._made.counts.get(actor) == mark.position:
            self._made.counts[actor] -= 1
        if mark.over:
            self._over[actor] = dict.fromkeys(mark.over) | self._over.get(actor, {})

    def end(self) -> None:
        """What ran has ended."""
        if self._made.counts:
            self._ended[self._maker] = self._made
        self._maker, self._run, self._made = b"", None, _Made({}, {})

    def settle(self, is_awaited: Callable[[int], bool]) -> None:
        """Whatever has ended does not run again, but for who still awaits an answer.

        Args:
            is_awaited: whether a call has no outcome yet: the next life of its actor asks again.
        """
        for maker, made in list(self._ended.items()):
            if not any(map(is_awaited, made.numbers.values())):
                del self._ended[maker]
                for actor in made.counts:
                    self._over.setdefault(actor, {})[maker] = None

    def take_over(self) -> dict[bytes, list[Maker]]:
        """Return by actor who is over, to be told now."""
        over, self._over = self._over, {}
        return {actor: list(makers) for actor, makers in over.items()}
