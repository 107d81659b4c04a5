"""Encodes the result or the exception of a step, and delivers it to a repeat."""

import asyncio
import gc
from collections.abc import Callable, Iterable
from typing import Any

from zray.errors import SerializationError
from zray.protocol.packing import packb, unpackb
from zray.serialization import bindings
from zray.serialization.exception_fields import Fields, fields_of, fill
from zray.serialization.exceptions import decode_chain, encode_chain
from zray.serialization.instance_state import StateCodec

from ..methods.references import reachable
from .step_parts import Resolver
from .step_table import RAISED, End


def encode_error(error: BaseException) -> bytes:
    chain, reason = encode_chain(error)
    return packb(chain) if chain else encode_error(SerializationError(f"{error!r}: {reason}"))


def exceptions_in(error: BaseException) -> list[BaseException]:
    """Return an exception with its chain and the members of its groups, as a repeat gets them."""

    def follow(each: BaseException) -> Iterable[BaseException | None]:
        origin = each.__cause__ or (None if each.__suppress_context__ else each.__context__)
        return origin, *(each.exceptions if isinstance(each, BaseExceptionGroup) else ())

    return [*reachable([error], follow=follow).values()]


def frames_of(error: BaseException) -> set[Any]:
    frames = set[Any]()
    for each in exceptions_in(error):
        entry = each.__traceback__
        while entry is not None:
            frames.add(entry.tb_frame)
            entry = entry.tb_next
    return frames


def futures_in(carriers: list[Any]) -> Iterable[Any]:
    """Return a future, and those that it has gathered or waited for."""

    def follow(each: Any) -> Iterable[Any]:
        return gc.get_referents(each) if isinstance(each, (asyncio.Future, list, dict)) else ()

    return [x for x in reachable(carriers, follow=follow).values() if isinstance(x, asyncio.Future)]


def shared_fields(error: BaseException, is_shared: Callable[[Any], bool]) -> dict[int, Any]:
    """Return the fields that have shared parts, by the rank of their exception."""
    found = dict[int, Any]()
    for rank, exception in enumerate(exceptions_in(error)):
        args, members, attributes = fields_of(exception)
        is_group = isinstance(exception, BaseExceptionGroup)  # Its members have their own ranks.
        tables: list[dict[Any, Any]] = [
            dict(enumerate(() if is_group else args)),
            members,
            attributes,
        ]
        shared = [{name: x for name, x in each.items() if is_shared(x)} for each in tables]
        if any(shared):
            found[rank] = shared
    return found


def decode_outcome(end: End, codec: StateCodec, resolver: Resolver | None) -> Callable[[], Any]:
    """Return a function that returns or raises the outcome of a step."""
    if end.kind != RAISED:
        value = resolver.load(end.data, codec) if resolver else codec.loads(end.data)
        return lambda: value
    with bindings.using(codec.table, bindings.STORED):
        error = decode_chain(unpackb(end.data))
    assert error is not None
    if resolver is not None:
        exceptions = exceptions_in(error)
        for rank, (shared, *named) in resolver.load(end.fields, codec).items():
            args = (*(dict(enumerate(exceptions[rank].args)) | shared).values(),)
            fill(exceptions[rank], Fields(args, *named))

    def raise_error() -> None:
        raise error

    return raise_error
