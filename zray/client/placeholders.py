"""Gives an outcome to a placeholder: a reference that was returned before its call was made.

Both functions need the session's lock. The caller then wakes the threads that may be waiting.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from zray.protocol import outcome
from zray.refs import ObjectRef
from zray.serialization import blob

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker


def resolve(client: CoreWorker, number: int, result: bytes, contained: Sequence[Any] = ()) -> None:
    """Set the outcome of a placeholder. `contained` are the references inside it."""
    references = client.session.references
    for ref in contained:
        references.share(ref.key)
    if contained:
        references.contained[number] = [*contained]
    references.arrived(number, result)
    client.session.after_arrival()


def forward(client: CoreWorker, number: int, ref: ObjectRef[Any]) -> None:
    """Give a placeholder the outcome of a reference that is ready."""
    result = client.results[ref.key]
    if result[0] == outcome.ERROR:
        client.session.references.unhandled_errors.dismiss(ref.key)  # The placeholder reports it.
        resolve(client, number, result)
    else:
        encoded = blob.encode(_Value(ref))
        resolve(client, number, blob.to_bytes(encoded), encoded.refs)


class _Value:
    """A wrapper that unpickles as the value of a reference, which avoids copying the value."""

    def __init__(self, ref: ObjectRef[Any]) -> None:
        self.ref = ref

    def __reduce__(self) -> tuple[Any, ...]:
        return _value_of, (self.ref,)


def _value_of(ref: ObjectRef[Any]) -> Any:
    return ref.result()
