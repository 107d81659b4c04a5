"""The checksums of the results of tasks that were submitted under cluster version 5.

A reference that the task has created has another id in each attempt. It stands for its value
instead, or for the function and the arguments of its task.
"""

from __future__ import annotations

from typing import Any

from xxhash import xxh3_64

from zray.client.core_worker import CoreWorker
from zray.compat.legacy_content_hash import content_hash
from zray.errors import ZrayError
from zray.protocol import knobs, outcome
from zray.protocol.fields import COUNT_BOUND
from zray.protocol.ids import task_number_of
from zray.refs import ObjectRef
from zray.serialization import blob, reducers

_USUAL_SIZES = (1 << 20, 1 << 28)
"""The sizes of the pickle and of the blob that are assumed without an encoding."""
_REFS_MAX = knobs.raises(100_000)
"""The references of one task whose checksums are kept. If a result contains an older one that is
still pending, that result counts as different in each attempt."""


class ResultChecksums:
    """Computes the checksums of one worker."""

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime = runtime
        self._of_refs: dict[int, int] | None = None
        """By task number, the checksums of the running task's references, if those count."""

    def begin(self) -> None:
        """Count the references that a task with several results creates, until end().

        A task with one result does without that cost, because its result is replaced anyway.
        """
        self._of_refs, self._runtime.hooks.on_work = {}, self._on_task

    def end(self) -> None:
        self._of_refs = self._runtime.hooks.on_work = None

    def _on_task(self, number: int, *call: Any) -> None:
        if type(call[0]) in reducers.reducers_of_refs:
            return  # It is an actor call.
        if (checksum := self._hash(call, *_USUAL_SIZES)) is not None:
            self._remember(number, checksum)

    def _remember(self, number: int, checksum: int) -> None:
        if (known := self._of_refs) is not None:
            known[number] = checksum
            if len(known) > _REFS_MAX:
                knobs.reached("_REFS_MAX")
                self._of_refs = dict([*known.items()][len(known) // 2 :])

    def of_result(self, value: Any, encoded: blob.Encoded) -> int:
        """Return the checksum of a result and its encoding. It is never zero."""
        checksum = None
        if type(value) is blob.EncodedSnapshot:  # Its generator may have changed it since.
            checksum = self._of_snapshot(encoded)
        elif type(value) not in blob.PLAIN:
            checksum = self._hash(value, len(encoded.inband), encoded.nbytes)
        if checksum is None:
            hashed = xxh3_64(encoded.inband)
            for buffer in encoded.buffers:
                hashed.update(buffer)
            checksum = hashed.intdigest()
        return checksum % COUNT_BOUND or 1

    def _of_snapshot(self, encoded: blob.Encoded) -> int | None:
        try:
            value = blob.decode(blob.to_bytes(encoded))
        except ZrayError:  # Only its reader may have what it needs.
            return None
        return self._hash(value, len(encoded.inband), encoded.nbytes)

    def _hash(self, value: Any, inband_bytes: int, nbytes: int) -> int | None:
        try:
            return content_hash(value, self._of_handle, inband_bytes, nbytes)
        except Exception:
            # A reducer has failed at its second call. Each caller's substitute can only give a
            # false alarm, which is better than failing the task now.
            return None

    def _of_handle(self, handle: Any) -> Any:
        if type(handle) is ObjectRef:
            return self._of_ref(handle)
        refs: list[ObjectRef[Any]] = []
        reducers.reducers_of_refs[type(handle)](handle, refs)
        actors = [each.id for each in refs if type(each.key) is not int]
        return actors, getattr(handle, "__dict__", {}).get("_key")

    def _of_ref(self, ref: ObjectRef[Any]) -> Any:
        number, runtime = ref.key, self._runtime
        if type(number) is not int:
            return ref.id
        if self._of_refs is None:
            return None
        task = task_number_of(number)
        if task not in self._of_refs:
            result = runtime.results.get(number)
            is_readable = result is not None and result[0] != outcome.ERROR and number == task
            value = self._value_hash(number, result) if result and is_readable else None
            if value is None:
                return ref.id  # Nothing shows that another attempt will get the same.
            self._remember(task, value)
        return self._of_refs[task], number - task

    def _value_hash(self, number: int, result: bytes) -> int | None:
        try:
            return self._hash(self._runtime.objects.value(number, result), *_USUAL_SIZES)
        except ZrayError:
            return None
