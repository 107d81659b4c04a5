"""Matches the calls of a task's attempt with those of its other attempts, by their fingerprints.

An attempt may call in any order. Each call *claims* one entry of the deduplication table, and an
attempt claims no entry twice. The candidates are the unclaimed entries of the same method and key:

1. A call claims the oldest candidate with its fingerprint, and gets that reply.
2. A call without any candidate is new, and runs.
3. Any other call has either other arguments than before, or has overtaken the repeats. It is
   refused, unless the oldest candidate has returned None. Then it claims that one, and is
   *deferred*: it returns None and does not run, so a random gradient is pushed once.
4. If the attempt later repeats that candidate, only the order has changed. The repeat *redeems* the
   claim: the deferred call takes its place, and goes through rules 2 and 3 again.

An attempt has *diverged* once a new call has found its position taken. Rule 3 then ends for that
key, because the attempt has taken another path through its code.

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
    """It differs from that of the entry if the call is deferred."""
    arguments: bytes = b""
    """Those of a deferred call, unless they depend on objects."""
    redeems: int = 0
    """The entry that the call repeats, if a deferred call has taken its place."""


class Verdict(Enum):
    """The action that the actor takes for a matched call."""

    RUN = auto()
    REPEAT = auto()
    DEFER = auto()
    REFUSE = auto()
    REFUSE_DEFERRED = auto()
    """A deferred call is due, and cannot run."""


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
        self._unclaimed = defaultdict[Callee, OrderedDict[int, tuple[int, bool]]](OrderedDict)
        """The candidates, oldest first, each with its fingerprint and whether it returned None."""
        self._unmatched = defaultdict[tuple[Callee, int], OrderedDict[int, None]](OrderedDict)
        """The same entries by fingerprint."""
        self._deferred = defaultdict[tuple[Callee, int], dict[int, Claim]](dict)
        """The claims of the deferred calls, by the fingerprints and positions of their entries."""
        self._redeemed: set[int] = set()
        self._diverged: set[bytes | None] = set()

    @property
    def has_unmatched(self) -> bool:
        """Whether the table has calls that this attempt has not claimed."""
        return bool(self._unmatched)

    def update(self, position: int, callee: Callee, claims: Sequence[Claim], is_none: bool) -> None:
        """Index a new or changed entry."""
        claim = next((each for each in claims if each.attempt == self._attempt), None)
        same = callee, claims[0].fingerprint
        if claim is None:
            self._unclaimed[callee][position] = claims[0].fingerprint, is_none
            self._unmatched[same][position] = None
            return
        self._unclaimed[callee].pop(position, None)
        if claim.redeems:
            self._redeemed.add(claim.redeems)
        if claim is not claims[0] or claim.redeems or position & MOVED:
            self.claimed[claim.position] = claim.redeems or position
        if claim is claims[0] and position & MOVED and not claim.redeems:
            self._diverged.add(callee.key)
        if claim.fingerprint != claims[0].fingerprint:
            self._deferred[same][position] = claim
        self._unmatched[same].pop(position, None)
        if not self._unmatched[same]:
            del self._unmatched[same]

    def match(self, callee: Callee, claim: Claim, *, may_defer: bool, is_taken: bool) -> Match:
        """Decide what happens to a call.

        Args:
            may_defer: None is a possible reply to the call.
            is_taken: the table has an entry at the call's position.
        """
        same = callee, claim.fingerprint
        if equal := self._unmatched.get(same):
            return Match(Verdict.REPEAT, next(iter(equal)), claim._replace(arguments=b""))
        for position, deferred in self._deferred.get(same, {}).items():
            if position not in self._redeemed:
                claim = deferred._replace(position=claim.position, redeems=position)
                break
        candidates = self._unclaimed.get(callee)
        if candidates and callee.key not in self._diverged:
            position, (fingerprint, is_none) = next(iter(candidates.items()))
            if not claim.redeems and _may_be_equal(fingerprint, claim.fingerprint):
                claim = claim._replace(fingerprint=fingerprint, arguments=b"")
                return Match(Verdict.REPEAT, position, claim)
            if is_none and may_defer:
                return Match(Verdict.DEFER, position, claim)
            del candidates[position]  # The calls beyond those of the earlier attempt must run.
            return Match(Verdict.REFUSE_DEFERRED if claim.redeems else Verdict.REFUSE, 0, claim)
        if claim.redeems:
            if not claim.arguments:
                return Match(Verdict.REFUSE_DEFERRED, 0, claim)
            self._redeemed.add(claim.redeems)  # The rest of a batch is matched before this runs.
        return Match(Verdict.RUN, _moved(claim) if is_taken else claim.position, claim)


def _may_be_equal(first: int, second: int) -> bool:
    return first & ~NESTED_BITS == second or second & ~NESTED_BITS == first


def _moved(claim: Claim) -> int:
    """Return a free position, which is the same if the actor restarts during the call."""
    return MOVED | xxh3_64_intdigest(claim.attempt + claim.position.to_bytes(POSITION_BYTES))
