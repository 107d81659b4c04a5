"""free(), the counterpart of ray.internal.free()."""

from collections.abc import Sequence
from typing import Any

from zray import errors
from zray.protocol import outcome
from zray.refs import ObjectRef
from zray.serialization.exceptions import encode_exception


def free(object_refs: ObjectRef[Any] | Sequence[ObjectRef[Any]], local_only: bool = False) -> None:
    """Release the values of these refs. Getting one of them then raises ObjectFreedError.

    Few programs need this function, because reference counting frees an object with its last ref.
    Other processes that hold a ref, and arrays that view the value, keep it alive. Freeing a ref
    changes its hash, so it can no longer be found as a dict key.

    Args:
        object_refs: an ObjectRef or a list of them.
        local_only: ignored. The call never affects other processes.
    """
    del local_only
    refs = [object_refs] if isinstance(object_refs, ObjectRef) else list(object_refs)
    for ref in refs:
        if not isinstance(ref, ObjectRef):
            raise TypeError(f"zray.internal.free() takes ObjectRefs, not {ref!r}")
    for ref in refs:
        client, object_id = ref.client, ref.hex()
        error = errors.ObjectFreedError(
            f"object {object_id} was freed by zray.internal.free(): free it after its last use",
            object_id=object_id,
        )
        freed_outcome = outcome.error(encode_exception(error, where="free"))
        with client.lock:
            number = client.session.tasks.take_numbers()
            client.session.results[number] = freed_outcome
            freed, ref.key = ref.key, number
            client.garbage.append(freed)
            client.session.references.collect()
        client.sender.flush()


__all__ = ["free"]
