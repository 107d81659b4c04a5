"""Attempt ids, which tell apart the values that several runs of a task store under one object id.

An id consists of the worker, a serial number, and a checksum of the value. The checksum is zero if
nobody will compare the value with that of another run. The id follows a STORED or REMOTE outcome
from the worker to the owner, which then names it in ACCEPT (brokers/objects/attempts.py).
"""

from .ids import PROCESS_ID_BYTES, ProcessId

AttemptId = bytes
_NUMBER_BYTES = 8
ATTEMPT_ID_BYTES = PROCESS_ID_BYTES + 2 * _NUMBER_BYTES
"""Any outcome that only names a location is shorter."""


def attempt_id(worker: ProcessId, serial: int, checksum: int = 0) -> AttemptId:
    return worker + serial.to_bytes(_NUMBER_BYTES) + checksum.to_bytes(_NUMBER_BYTES)


def checksum_in(attempt: AttemptId) -> int:
    return int.from_bytes(attempt[-_NUMBER_BYTES:])


def is_same_value(one: AttemptId, other: AttemptId) -> bool:
    """Return whether two attempts are known to have stored equal values."""
    return bool(one) and (one == other or 0 != checksum_in(one) == checksum_in(other))


def split_attempt(location: bytes) -> tuple[bytes, AttemptId]:
    """Return a STORED or REMOTE outcome without its attempt id, and that id or b""."""
    if len(location) <= ATTEMPT_ID_BYTES:
        return location, b""
    return location[:-ATTEMPT_ID_BYTES], location[-ATTEMPT_ID_BYTES:]
