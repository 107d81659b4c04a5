"""Computes the checksums of the calls and items of one attempt of a journaled call.

All attempts of a call use the kind of checksum with which the first one has begun.
"""

from collections.abc import Callable, Sequence
from functools import partial
from threading import get_ident
from typing import Any

from zray.compat import legacy_outputs
from zray.protocol.specs import OLD_CHECKSUMS
from zray.refs import ObjectRef
from zray.session.reference_counter import RefKey

from ..fingerprints import Fingerprints, Mark
from ..origins import running_origins
from .attempts import Attempts, SentItem
from .passed_refs import PassedRefs

Refs = Sequence[ObjectRef[Any]]


class OutputChecksums:
    """Serves an attempt for as long as it is Attempts.outputs."""

    def __init__(self, fingerprints: Fingerprints, attempts: Attempts, first_number: int) -> None:
        self._fingerprints, self._attempts = fingerprints, attempts
        self._first_number, self._thread = first_number, get_ident()
        recorded = attempts.kind_of_checksums()
        self._kind = fingerprints.kind if recorded is None else recorded
        self._passed: PassedRefs | None = None

    def of_item(self, value: Any) -> tuple[SentItem, Refs]:
        """Return the checksums of a value, and the references that on_passed() needs."""
        if self._kind == OLD_CHECKSUMS:
            return SentItem(legacy_outputs.checksum_of_output(value)), ()
        checksum, marks, refs = self._fingerprints.split(value)
        return SentItem(checksum, marks, self._kind), refs

    def of_call(self, arguments: Any, target: bytes) -> tuple[SentItem, Refs]:
        if self._kind != OLD_CHECKSUMS or self._attempts.has_old_checksums(target):
            return self.of_item(arguments)
        return SentItem(*legacy_outputs.checksum_of_call(arguments, _old_mark_of)), ()

    def on_submitted(self, target: bytes, position: int) -> None:
        """Let the idempotency key be the origin of a reply, which is the same in each attempt."""
        running_origins().journaled_calls[self._thread] = self._fingerprints.of((target, position))

    def on_passed(
        self, refs: Refs, earlier: Sequence[Mark] | None, after_read: Callable[[str], None]
    ) -> str:
        """Do as PassedRefs.on_passed() does.

        Args:
            after_read: takes the difference that a later read shows, or "" for new entries.
        """
        if self._passed is None:
            origins = running_origins()
            passed = PassedRefs(self._fingerprints, origins, self._attempts, self._first_number)
            self._passed, origins.after_read = passed, partial(self._on_read, passed, after_read)
        return self._passed.on_passed(refs, earlier)

    def _on_read(
        self, passed: PassedRefs, after_read: Callable[[str], None], observed: list[RefKey]
    ) -> None:
        if self._attempts.outputs is not self:
            return
        if difference := passed.compare(observed):
            after_read(difference)
        elif get_ident() == self._thread and passed.record(observed):  # It alone may write.
            after_read("")


def _old_mark_of(ref: ObjectRef[Any]) -> int | None:
    origin = running_origins().of(ref.key)
    return legacy_outputs.checksum_of_put(ref) if origin is not None and origin.is_put else None
