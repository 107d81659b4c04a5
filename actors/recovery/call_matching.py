"""Matches the calls of a task's attempt with those of its other attempts, by their fingerprints.

An attempt may call in any order. Each call *claims* one entry of the deduplication table, and an
attempt claims no entry twice. The candidates are the unclaimed entries of the same method and key:

1. A call claims the oldest candidate with its fingerprint, and gets that reply.
2. A call without any candidate is new, and runs.
3. Any other call is refused: it has other arguments than before, or has overtaken the repeats.

The table journals the claims with its entries, and this index is derived from them.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from zray.protocol.method_names import POSITION_BYTES

MOVED = 1 << 63
"""This bit is set in the position of an entry whose call has found its own position taken."""
NESTED_BITS = (1 << 28) - 1
"""The part of a fingerprint that covers nested references. It is 0 if their origins are unknown."""


class Callee(NamedTuple):
    """A method, and its key in KeyedActors."""

    name: str
    key: bytes | None


class Claim(NamedTuple):
    """Ties one call to an entry. The first claim of an entry is that of the call that has run."""

    attempt: bytes
    position: int
    """The position with which the attempt has sent the call."""
    fingerprint: int


class Verdict(Enum):
    """The action that the actor takes for a matched call."""

    RUN = auto()
    REPEAT = auto()
    REFUSE = auto()


class Match(NamedTuple):
    """The decision on one call."""

    verdict: Verdict
    position: int
    """The position of the entry for the claim."""
    claim: Claim


class CallMatcher:
    """The entries of one task, as one of its attempts sees them."""

    def __init__(self, attempt: bytes) -> None:
        self._attempt = attempt
        self.claimed: dict[int, int] = {}
        """The entry that answers each position, except for calls that have run at their own."""
        self._unclaimed = defaultdict[Callee, OrderedDict[int, int]](OrderedDict)
        """The candidates, oldest first, each with its fingerprint."""
        self._unmatched = defaultdict[tuple[Callee, int], OrderedDict[int, None]](OrderedDict)
        """The same entries by fingerprint."""
        self._earlier = defaultdict[bytes | None, dict[str, set[int]]](dict)
        """The entries that other attempts have made, claimed or not, by key and method."""

    def count_earlier(self, key: bytes | None) -> dict[str, int]:
        """Return the number of calls that other attempts have made of each method of a key."""
        return {name: len(entries) for name, entries in self._earlier.get(key, {}).items()}

    @property
    def has_unmatched(self) -> bool:
        """Whether the table has calls that this attempt has not claimed."""
        return bool(self._unmatched)

    def update(self, position: int, callee: Callee, claims: Sequence[Claim]) -> None:
        """Index a new or changed entry."""
        claim = next((each for each in claims if each.attempt == self._attempt), None)
        same = callee, claims[0].fingerprint
        if claim is not claims[0]:
            self._earlier[callee.key].setdefault(callee.name, set()).add(position)
        if claim is None:
            self._unclaimed[callee][position] = claims[0].fingerprint
            self._unmatched[same][position] = None
            return
        self._unclaimed[callee].pop(position, None)
        if claim is not claims[0] or position & MOVED:
            self.claimed[claim.position] = position
        self._unmatched[same].pop(position, None)
        if not self._unmatched[same]:
            del self._unmatched[same]

    def match(self, callee: Callee, claim: Claim, *, is_taken: bool) -> Match:
        """Decide what happens to a call. With `is_taken`, another entry has its position."""
        if equal := self._unmatched.get((callee, claim.fingerprint)):
            return Match(Verdict.REPEAT, next(iter(equal)), claim)
        if candidates := self._unclaimed.get(callee):
            position, fingerprint = next(iter(candidates.items()))
            if _may_be_equal(fingerprint, claim.fingerprint):
                return Match(Verdict.REPEAT, position, claim._replace(fingerprint=fingerprint))
            return Match(Verdict.REFUSE, 0, claim)
        return as_new(claim, is_taken=is_taken)


def as_new(claim: Claim, *, is_taken: bool) -> Match:
    """Return the decision to run a call, at another position if its own is taken."""
    return Match(Verdict.RUN, _moved(claim) if is_taken else claim.position, claim)


def _may_be_equal(first: int, second: int) -> bool:
    return first & ~NESTED_BITS == second or second & ~NESTED_BITS == first


def _moved(claim: Claim) -> int:
    """Return a free position, which is the same if the actor restarts during the call."""
    return MOVED | xxh3_64_intdigest(claim.attempt + claim.position.to_bytes(POSITION_BYTES))
