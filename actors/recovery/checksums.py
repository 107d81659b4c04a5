"""Checksums of results, with which a replay detects that it has diverged."""

import pickle
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from zlib import crc32

from zray.errors import ClusterError
from zray.protocol import version
from zray.protocol.method_names import MethodField
from zray.serialization import blob
from zray.serialization.lenient_checksum import ATOMS, LenientChecksum

if TYPE_CHECKING:
    from ..values import ValueIO
    from .attempt_log import AttemptLog

_dumps = pickle.dumps
_FROZENDICTS_SINCE = 8
"""The cluster version from which a new checksum covers the members of a frozendict."""


class ChecksummedValues:
    """Wraps ValueIO and keeps the checksum of a call's results, which a replay must reproduce.

    Args:
        encode: replaces ValueIO.make_outcome().
        attempts: checks the outputs of a repeated call. A replay has none.
    """

    def __init__(
        self,
        values: ValueIO,
        encode: Callable[[Any, bytes, int, str | bytes], bytes],
        attempts: AttemptLog | None = None,
    ) -> None:
        self._attempts = attempts
        self.load_arguments = values.load_arguments
        self._make_error, self._encode = values.make_error, encode
        self.digest = 0
        """The reader resets it after each call."""
        self.cluster_error = ""
        """The text of the last ClusterError, such as the loss of an argument."""

    def make_outcome(
        self, value: Any, client: bytes, number: int, method: MethodField = ""
    ) -> bytes:
        if self._attempts is not None and self._attempts.is_repeat:
            self._attempts.check_result()
        if type(value) in ATOMS:  # Inlines the fast path of ValueIO.
            result = _dumps(value, 5)
            self.digest = crc32(result, self.digest)
            return result
        self.digest = checksum_of(value, self.digest, covers_frozendict=self._covers_frozendict)
        return self._encode(value, client, number, method)

    def _covers_frozendict(self) -> bool:
        return version.in_use() >= _FROZENDICTS_SINCE

    def make_error(self, error: BaseException, where: str) -> bytes:
        if self._attempts is not None:
            self._attempts.check_error(error)
        # A result that could not be stored counts as that result, because a replay stores none.
        self.digest = self.digest or checksum_of_error(error)
        if isinstance(error, ClusterError):
            self.cluster_error = f"{type(error).__name__}: {error}"
        return self._make_error(error, where)

    def take_match(self, digest: int) -> bool:
        """Return whether the results since the last call have had this checksum."""
        is_match, self.digest = self.digest == digest, 0
        return is_match


class ReplayedValues(ChecksummedValues):
    """Also accepts a checksum from before cluster version 8, which has skipped each frozendict."""

    _has_frozendict = False
    _without_frozendicts = 0

    def _covers_frozendict(self) -> bool:
        self._has_frozendict = True
        return True

    def make_outcome(
        self, value: Any, client: bytes, number: int, method: MethodField = ""
    ) -> bytes:
        earlier = self._without_frozendicts if self._has_frozendict else self.digest
        outcome = super().make_outcome(value, client, number, method)
        if self._has_frozendict:
            self._without_frozendicts = checksum_of(value, earlier)
        return outcome

    def take_match(self, digest: int) -> bool:
        is_older = self._has_frozendict and digest == self._without_frozendicts
        self._has_frozendict = False
        return super().take_match(digest) or is_older


def checksum_of(
    value: Any,
    initial: int = 0,
    *,
    has_objects: bool = True,
    covers_frozendict: Callable[[], bool] = bool,
) -> int:
    """Return the checksum of a result. `initial` is that of the call's earlier results.

    Without `has_objects`, only the arrays and tensors of an object count, as in older journals.
    The members of a frozendict count only if `covers_frozendict` returns True.
    """
    if type(value) in ATOMS:
        return crc32(_dumps(value, 5), initial)
    if type(value) is blob.EncodedSnapshot:
        value = value.value
    checksum = LenientChecksum(
        initial or 1, has_objects=has_objects, covers_frozendict=covers_frozendict
    )
    checksum.add(value, 0, has_data=True)
    return checksum.value


def checksum_of_error(error: BaseException) -> int:
    return crc32(type(error).__name__.encode())
