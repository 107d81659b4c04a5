"""Compares the values of the references that the attempts of a call have passed on.

A reference matches by its origin, so a method can forward the result of a random task. The receiver
then keeps the value of the first attempt. A repeat that also reads the reference, or anything that
shares an input with it, must therefore find that value.

The journal gets the fingerprint of such a value when it is passed, or else after the first wait
that follows its arrival. A reference that the method has dropped by then needs none.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from zray.protocol import outcome
from zray.refs import ObjectRef
from zray.session.reference_counter import RefKey

from .. import current_task
from ..fingerprints import Fingerprints, Mark
from ..method_warnings import warn_once
from ..origins import Origins
from .attempts import Attempts

_PREFIX = "the value of "
_OTHER = "passed on a reference whose value differs from that of the earlier attempt"
_UNKNOWN = (
    "runs again, and reads a reference that its earlier attempt had passed on while it was pending."
    " If that value may differ, its receiver may have the first one: compute it in zray.step()"
)
_of_older = WeakKeyDictionary[ObjectRef[Any], dict[int, int]]()
"""The fingerprints of the state's own references, such as weights that each call passes. Each
has one for each kind of fingerprint."""


class PassedValue(NamedTuple):
    """The last entry in the sequence of a reference."""

    checksum: int | None = None
    is_own: bool = False
    """The sender has owned the reference, but has known no origin by which it could match."""


class PassedRefs:
    """The references in the outputs of one attempt."""

    def __init__(
        self, fingerprints: Fingerprints, origins: Origins, attempts: Attempts, first_number: int
    ) -> None:
        self._fingerprints, self._runtime = fingerprints, fingerprints.runtime
        self.origins, self._attempts, self._first_number = origins, attempts, first_number
        self._names: dict[RefKey, str] = {}
        origins.passed = self._names
        self._occurrences = Counter[int | None]()
        self._unrecorded: dict[RefKey, None] = {}
        self._expected: dict[RefKey, PassedValue] = {}
        """The values that an earlier attempt has passed in place of these."""
        self._due: dict[RefKey, None] = {}
        """Those that must be compared when they arrive, even if the method does not read them."""

    def on_passed(self, refs: Sequence[ObjectRef[Any]], earlier: Sequence[Mark] | None) -> str:
        """Take the references of an output, and the marks of the output that it repeats.

        Returns what compare() does.
        """
        origins, keys = self.origins, [ref.key for ref in refs]
        if earlier is None:  # A second receiver must get the value that the first one has.
            self._due |= dict.fromkeys(filter(self._expected.__contains__, keys))
        for ref, mark in zip_longest(refs, earlier or ()):
            if origins.of(ref.key) is None and earlier is None:
                self._add_older(ref)
            elif type(mark) is bytes and mark != ref.id:
                self._expect_older(ref.key, mark)
        added = origins.ancestors(
            filter(origins.of, keys), skipped=self._names, last=origins.observed
        )
        for key in added:
            if (origin := origins.of(key)) is not None and origin.may_differ:
                self._add_computed(key, is_repeat=earlier is not None)
        observed = [key for key in (*keys, *added) if key in origins.observed]
        for key in (*observed, *filter(self._runtime.results.__contains__, added)):
            self._record(key)
        return self.compare(observed)

    def _add_computed(self, key: RefKey, *, is_repeat: bool) -> None:
        checksum = self._fingerprints.of_origin(self.origins, key)
        self._occurrences[checksum] += 1
        name = self._names[key] = f"{_PREFIX}{checksum}.{self._occurrences[checksum]}"
        recorded = self._attempts.last_of(name)
        if is_repeat:
            self._expected[key] = PassedValue(*recorded or ())
        else:
            self._unrecorded[key] = None
            if recorded:  # The call that had passed it has never left.
                self._attempts.add_value(name, PassedValue())

    def _add_older(self, ref: ObjectRef[Any]) -> None:
        """Take a reference without an origin, which usually has the same id in each attempt."""
        if (key := ref.key) in self._names:
            return
        self._names[key], result = _PREFIX + ref.hex(), self._runtime.results.get(key)
        if type(key) is int and result is not None and result[0] != outcome.REMOTE:
            known, kind = _of_older.setdefault(ref, {}), self._fingerprints.kind
            if kind not in known:
                known[kind] = self._fingerprints.of_value(key) or 0
            self._attempts.add_value(self._names[key], PassedValue(known[kind], is_own=True))
        else:
            self._unrecorded[key] = None

    def _expect_older(self, key: RefKey, earlier_id: bytes) -> None:
        expected = PassedValue(*self._attempts.last_of(_PREFIX + earlier_id.hex()) or ())
        if expected.checksum is None and type(key) is int and key < self._first_number:
            return  # The recovery has stored the object again, under a new id.
        self._expected[key] = expected
        if expected.is_own and self._runtime.session.references.recreated.get(earlier_id) != key:
            self._due[key] = None

    def record(self, observed: Iterable[RefKey]) -> bool:
        """Record the values that have arrived, and return whether the journal lacks any."""
        if self._unrecorded:
            with self._runtime.lock:
                self._runtime.session.references.collect()
            for key in (*observed, *self._unrecorded.keys() & self._runtime.results.keys()):
                self._record(key)
        names = (name for name, _entry in self._attempts.unlogged)
        return any(type(name) is str and name.startswith(_PREFIX) for name in names)

    def compare(self, observed: Iterable[RefKey]) -> str:
        """Return how a value on which the method depends differs from the earlier one, or ""."""
        due = [key for key in [*self._due] if key in self._runtime.results or type(key) is not int]
        for key in (*observed, *due):
            self._due.pop(key, None)
            if (expected := self._expected.pop(key, None)) is not None:
                if expected.checksum is None:
                    # The first call has usually never left, so a refusal would mostly be wrong.
                    running = current_task.current()
                    warn_once(f"{running.name if running else 'a method'} {_UNKNOWN}")
                elif expected.checksum != self._value(key):
                    return _OTHER
        return ""

    def _record(self, key: RefKey) -> None:
        is_created = type(key) is int and key >= self._first_number
        if key in self._unrecorded and (is_created or key in self.origins.observed):
            del self._unrecorded[key]
            is_own = is_created and self.origins.of(key) is None
            self._attempts.add_value(self._names[key], PassedValue(self._value(key), is_own))

    def _value(self, key: RefKey) -> int | None:
        if self.origins.of(key) is None:
            return self._fingerprints.of_value(key)
        return self.origins.inputs.get(key) or self._fingerprints.of_computed(key)
