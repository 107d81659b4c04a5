"""Keeps the items of a generator, so that a repeat of its call gets them again.

A generator whose consumer has died runs on for one backlog. If it has not ended by then, it stops,
and nothing can continue it. If it has changed nothing, the repeat runs it again. Otherwise the
repeat gets the items so far, and then an error.
"""

from collections.abc import Callable
from typing import Any
from zlib import crc32

from zray import errors
from zray.protocol.ids import return_number, task_number_of
from zray.protocol.method_names import MethodField
from zray.serialization.instance_state import EncodedState

Encode = Callable[[Any, bytes, int, MethodField], tuple[bytes, list[Any], int]]
"""Returns a value's outcome, references to the objects that it is or contains, and its size."""


class StreamItems:
    """The items of one call with an idempotency key."""

    def __init__(self, encode: Encode, bytes_max: int) -> None:
        self._encode, self._bytes_max = encode, bytes_max
        self.outcomes: list[bytes] = []
        self._refs: list[Any] = []
        self._nbytes = 0
        self.is_cut = False
        """Whether the generator has stopped before its end."""
        self._state_checksum: int | None = None

    @property
    def is_too_large(self) -> bool:
        return self._nbytes > self._bytes_max

    def make_outcome(self, value: Any, client: bytes, number: int, method: MethodField) -> bytes:
        result, refs, nbytes = self._encode(value, client, number, method)
        # After a retry for retry_exceptions, the consumer keeps the first items too.
        is_next = number == return_number(task_number_of(number), len(self.outcomes) + 1)
        if is_next and not self.is_too_large:
            self.outcomes.append(result)
            self._refs += refs
            self._nbytes += nbytes
            if self._nbytes > self._bytes_max:
                self.outcomes, self._refs = [], []
        return result

    def note_state(self, encode: Callable[[], EncodedState]) -> None:
        """Take note of the actor's state before the generator starts."""
        self._state_checksum = _checksum_of(encode)

    def may_run_again(self, encode: Callable[[], EncodedState]) -> bool:
        """Return whether the items are incomplete, and the generator has left the state alone."""
        if not (self.is_cut or self.is_too_large) or self._state_checksum is None:
            return False
        return self._state_checksum == _checksum_of(encode)


def _checksum_of(encode: Callable[[], EncodedState]) -> int | None:
    try:
        parts, checksum = encode().parts, 0
    except errors.SerializationError:
        return None  # The call's commit reports that.
    for part in parts:
        checksum = crc32(part, checksum)
    return checksum
