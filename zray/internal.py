"""free(): give the memory of values back although references to them remain.

What    What Ray's programs call as ray.internal.free().
Never   takes a value from other processes that refer to it, or from arrays that show it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zray import errors
from zray.protocol import outcome
from zray.refs import ObjectRef
from zray.serialization.exceptions import encode_exception


def free(object_refs: ObjectRef[Any] | Sequence[ObjectRef[Any]], local_only: bool = False) -> None:
    """Give up the values of these refs: getting one raises ObjectFreedError from now on.

    In zray the memory goes with the last reference, so few programs need this. A ref that was freed
    is another one from then on: it is not found any more where it was the key of a dict.

    Args:
        object_refs: one, or a list of them.
        local_only: taken for Ray's programs: other processes keep what they refer to in any case.
    """
    del local_only
    refs = [object_refs] if isinstance(object_refs, ObjectRef) else list(object_refs)
    for ref in refs:
        if not isinstance(ref, ObjectRef):
            raise TypeError(f"zray.internal.free() takes ObjectRefs, not {ref!r}")
    for ref in refs:
        client, identity = ref.client, ref.hex()
        error = errors.ObjectFreedError(
            f"object {identity} was freed by zray.internal.free(): free it after its last use",
            object_id=identity,
        )
        found = outcome.error(encode_exception(error, where="free"))
        with client.lock:
            number = client.session.tasks.take_numbers()
            client.session.results[number] = found
            freed, ref.key = ref.key, number
            client.garbage.append(freed)
            client.session.references.collect()
        client.sender.flush()


__all__ = ["free"]
