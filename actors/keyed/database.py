"""The LMDB file beside a shard's journal, which has the states of its idle instances.

Format 1 has one table. The first byte of a key gives its kind:

    k  a packed key follows; the value is the instance's state (instance_state.py)
    h  the hash of a long packed key follows; the value is [packed key, state] in msgpack
    c  a digest follows; the value is the pickle of a by-value class that a state names
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Mapping

import lmdb

from zray import errors
from zray.host.fsync import sync_directory
from zray.protocol.packing import packb, unpackb

_KEY_BYTES_MAX = 400
_FIRST_MAP_BYTES = 64 << 20


class StateDatabase:
    """The states of one shard. Its journal's lock keeps other processes out.

    Args:
        must_exist: whether the shard has written to the file before.

    Raises:
        DurabilityError: the file is missing or damaged, or the disk fails.
    """

    def __init__(self, path: str, *, is_durable: bool, must_exist: bool) -> None:
        self._path = path
        if must_exist and not os.path.exists(path):
            raise self._error("it is missing")
        try:
            self._environment = lmdb.open(
                path,
                map_size=_FIRST_MAP_BYTES,
                subdir=False,
                mode=0o600,
                lock=False,
                sync=is_durable,
                readahead=False,
            )
            if is_durable and not must_exist:
                self._environment.sync(True)
                sync_directory(os.path.dirname(path))
        except (lmdb.Error, OSError) as error:
            raise self._error(error) from None

    def _error(self, cause: object) -> errors.DurabilityError:
        return errors.DurabilityError(
            f"{self._path} can't be used ({cause}): free or repair the disk, or restore the"
            " directory from a backup",
            reason=str(cause),
        )

    def get(self, key: bytes) -> bytes | None:
        try:
            with self._environment.begin() as transaction:
                value: bytes | None = transaction.get(_stored_key(key))
        except lmdb.Error as error:
            raise self._error(error) from None
        return value if value is None or len(key) <= _KEY_BYTES_MAX else unpackb(value)[1]

    def keys(self) -> Iterator[bytes]:
        for _digest, value in self._range(b"h"):
            yield unpackb(value)[0]
        for key, _value in self._range(b"k"):
            yield key

    def code(self) -> dict[bytes, bytes]:
        return dict(self._range(b"c"))

    def _range(self, kind: bytes) -> Iterator[tuple[bytes, bytes]]:
        try:
            with self._environment.begin() as transaction:
                cursor = transaction.cursor()
                for key, value in cursor if cursor.set_range(kind) else ():
                    if key[:1] != kind:
                        return
                    yield key[1:], value
        except lmdb.Error as error:
            raise self._error(error) from None

    def write(self, states: Mapping[bytes, bytes | None], code: Mapping[bytes, bytes]) -> None:
        """Commit states and their code. A state of None deletes its key."""
        rows = [(b"c" + digest, data) for digest, data in code.items()]
        deleted = [_stored_key(key) for key, state in states.items() if state is None]
        for key, state in states.items():
            if state is not None:
                rows.append((_stored_key(key), packb((key, state)) if _is_long(key) else state))
        rows.sort()
        while True:
            try:
                with self._environment.begin(write=True) as transaction:
                    for key in deleted:
                        transaction.delete(key)
                    transaction.cursor().putmulti(rows)
                return
            except lmdb.MapFullError:
                self._environment.set_mapsize(2 * self._environment.info()["map_size"])
            except lmdb.Error as error:
                raise self._error(error) from None

    def close(self) -> None:
        self._environment.close()


def _is_long(key: bytes) -> bool:
    return len(key) > _KEY_BYTES_MAX


def _stored_key(key: bytes) -> bytes:
    return b"h" + hashlib.blake2b(key, digest_size=32).digest() if _is_long(key) else b"k" + key
