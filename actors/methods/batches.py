"""Turns several calls of a method with `batch_size` into one call, and splits its result.

A batch is an ActorCall whose `returns` is BATCHED. Executors run it like any other call, and a
journal logs it as one call, so a replay sees the same batches.
"""

import inspect
import pickle
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any

from zray.protocol import knobs
from zray.protocol.arguments import ArgumentRecord, nested_inputs, stored_inputs, unpack_record
from zray.protocol.ids import return_number
from zray.protocol.method_names import MethodField
from zray.serialization.annotations import signature_of

from ..actor_call import ActorCall

BATCHED = -2
Arguments = tuple[tuple[Any, ...], dict[str, Any]]


def batch_of(members: list[ActorCall], method: MethodField, *, is_logged: bool) -> ActorCall:
    """Return the batch of these calls. No caller's number is its own, so none can cancel it."""
    first = members[0]
    rows = [each.row() for each in members]
    arguments = pickle.dumps(rows if is_logged else None, 5)
    if is_logged:  # A journal pins the stored objects among the entries of a record.
        stored = {key: at for m in members for key, at in stored_inputs(m.arguments).items()}
        nested = {key: at for m in members for key, at in nested_inputs(m.arguments).items()}
        arguments = ArgumentRecord(arguments, dict(enumerate(stored.items())), nested).pack()
    row = first.actor, return_number(first.number, 1), method, BATCHED, arguments
    return ActorCall(first.client, first.incarnation, *row, since=first.since, members=members)


def members_of(call: ActorCall) -> list[ActorCall]:
    """Return the calls in a batch, which may come from a journal. Any other call is its own."""
    if call.returns != BATCHED:
        return [call]
    if call.members is None:
        rows = unpack_record(call.arguments).values
        assert isinstance(rows, bytes)
        call.members = [
            ActorCall(client, call.incarnation, call.actor, *row)
            for client, *row in pickle.loads(rows)
        ]
    return call.members


@lru_cache(maxsize=knobs.memoized(256))
def _signature_of(function: Callable[..., Any], *, is_bound: bool) -> inspect.Signature:
    signature = signature_of(function)
    return signature.replace(parameters=[*signature.parameters.values()][is_bound:])


def columns_of(method: Callable[..., Any], calls: Sequence[Arguments]) -> Arguments:
    """Return the arguments of a batch: for each parameter, a list with each call's value."""
    function = getattr(method, "__func__", method)  # The cache must not keep an actor alive.
    signature = _signature_of(function, is_bound=function is not method)
    parameters = signature.parameters.values()
    rows: list[Sequence[Any]] = []
    for args, kwargs in calls:
        if kwargs or len(args) != len(parameters):
            bound = signature.bind(*args, **kwargs)
            bound.apply_defaults()
            rows.append([*bound.arguments.values()])
        else:
            rows.append(args)
    columns = list(zip(parameters, map(list, zip(*rows, strict=True)), strict=True))
    named = {each.name: column for each, column in columns if each.kind == each.KEYWORD_ONLY}
    return tuple(column for each, column in columns if each.name not in named), named


def split_results(value: Any, count: int, label: str) -> list[Any]:
    """Return the result of each call in a batch. Raise ValueError if their number is wrong."""
    try:
        length = None if isinstance(value, str | bytes | Mapping | set) else len(value)
    except TypeError:
        length = None
    if length != count:
        found = f"{length} results" if length is not None else f"a {type(value).__name__}"
        raise ValueError(
            f"{label} has batch_size, got {count} calls and returned {found}: it must return a"
            " list or an array with one result for each call"
        )
    return list(value)
