"""Finds the tasks and threads that have not finished the items of a queue, for an upgrade.

A queue does not record its consumers, so this module looks for get() in their bytecode. A consumer
that calls task_done() is idle if the queue has no unfinished item. Any other is idle only while it
waits in get(), or sleeps between two polls.
"""

from __future__ import annotations

import asyncio
import dis
import gc
import queue
from collections import Counter, defaultdict
from collections.abc import Collection, Container, Iterable, Iterator
from inspect import getattr_static
from itertools import islice
from threading import Thread
from types import AsyncGeneratorType, CodeType, FrameType, FunctionType
from typing import Any

from zray.serialization.start_hook import attributes_of

from .references import coroutines_of, frames_of, is_users_module, package_of
from .resources import CONTAINERS, QUEUES, members_of

Work = asyncio.Task[Any] | Thread
_GETS = (asyncio.Queue.get.__code__, queue.Queue.get.__code__)


def awaited_queue(work: Work) -> Any:
    """Return the queue in whose get() a task or thread is, or None."""
    return next(
        (each.f_locals.get("self") for each in frames_of(work) if each.f_code in _GETS), None
    )


def consumed_by(work: Work, others: Container[CodeType] = ()) -> dict[Any, set[str]]:
    """Return the queues from which work takes items, each with the methods that it calls on it.

    Args:
        others: the functions that other tasks run. The task that starts them is no consumer.
    """
    frames = frames_of(work)
    if isinstance(work, asyncio.Task):  # An `async for` may read the queue through a generator.
        held = gc.get_referents(*(each for each, _frame in coroutines_of(work)))
        frames += [f for each in held if type(each) is AsyncGeneratorType and (f := each.ag_frame)]
    frames = [each for each in frames if is_users_module(package_of(each))]
    stack = [(each.f_code, {**each.f_globals, **each.f_locals}) for each in frames]
    calls, seen = defaultdict[Any, set[str]](set), {each.f_code for each in frames}
    while stack:
        code, variables = stack.pop()
        value: Any = None
        queues = list[Any]()
        for instruction in dis.get_instructions(code):
            name = instruction.argval
            if instruction.opname in ("LOAD_ATTR", "LOAD_METHOD"):
                while queues:
                    calls[queues.pop()].add(name)
                owner, value = value, getattr_static(value, name, None)
                if type(value) is FunctionType and is_users_module(str(value.__module__)):
                    method = value.__code__
                    if method not in seen and method not in others:
                        seen.add(method)
                        receiver = dict.fromkeys(method.co_varnames[:1], owner)
                        stack.append((method, value.__globals__ | receiver))
            elif any(each in instruction.opname for each in ("LOAD_FAST", "DEREF", "GLOBAL")):
                value = variables.get(name[-1] if type(name) is tuple else name)
            else:
                continue
            queues = _queues_in(value) or queues  # A subscript may come before the method.
    return {each: names for each, names in calls.items() if names & {"get", "get_nowait"}}


def _queues_in(value: Any) -> list[Any]:
    members = value.values() if type(value) is dict else value
    first = islice(members, 1) if type(value) in CONTAINERS else [value]
    if not any(issubclass(type(each), QUEUES) for each in first):
        return []
    return [each for each in members_of(value) if issubclass(type(each), QUEUES)]


def find_consumers(candidates: Iterable[Work], everything: Collection[Work]) -> dict[Work, bool]:
    """Return whether each consumer is busy. Pass tasks only in the thread of their loop."""
    others = {frame.f_code for each in everything for frame in frames_of(each)[:1]}
    consumers = {each: queues for each in candidates if (queues := consumed_by(each, others))}
    # wait_for(), wait() and to_thread() run a consumer's get() in another task or thread.
    proxies = Counter(awaited_queue(each) for each in everything if each not in consumers)

    def is_busy(work: Work, queues: dict[Any, set[str]]) -> bool:
        if counted := [each for each, names in queues.items() if "task_done" in names]:
            return any(map(_has_unfinished, counted))
        polls = any(names & {"empty", "qsize", "get_nowait"} for names in queues.values())
        if polls and _sleeps_without_item(work):
            return not all(each.empty() for each in queues)
        if (awaited := awaited_queue(work)) is None:
            awaited = next((each for each in queues if proxies[each] > 0), None)
            proxies[awaited] -= 1
        return awaited is None or not awaited.empty()

    return {each: is_busy(each, queues) for each, queues in consumers.items()}


def holds_batch(work: Work, value: Any) -> bool:
    """Return whether a consumer without task_done() has appended items to a local list.

    The lists of the instance `value` do not count, because an upgrade saves them.
    """
    saved = {*map(id, attributes_of(value).values())}
    return any(
        type(each) is list and each and id(each) not in saved
        for frame in frames_of(work)
        if "append" in frame.f_code.co_names and "task_done" not in frame.f_code.co_names
        for each in _live_values(frame)
    )


def _sleeps_without_item(work: Work) -> bool:
    frames = frames_of(work)
    is_asleep = [each.f_code for each in frames[1:]] == [asyncio.sleep.__code__]
    return is_asleep and all(
        isinstance(each, QUEUES) for each in _live_values(frames[0], until="JUMP_BACKWARD")
    )


def _live_values(frame: FrameType, until: str = "") -> Iterator[Any]:
    """Yield the local variables, but no arguments, that later lines read before assigning them."""
    code, variables = frame.f_code, frame.f_locals
    names = variables.keys() - code.co_varnames[: code.co_argcount]
    for each in dis.get_instructions(code) if is_users_module(package_of(frame)) else ():
        if each.offset > frame.f_lasti and each.opname == until:
            return
        if each.offset > frame.f_lasti and each.opname.startswith(("LOAD_FAST", "STORE_FAST")):
            used = names.intersection(each.argval if type(each.argval) is tuple else [each.argval])
            names -= used
            if each.opname.startswith("LOAD"):
                yield from (variables[name] for name in used)


def _has_unfinished(items: Any) -> bool:
    if isinstance(items, queue.Queue):
        return items.unfinished_tasks > 0
    join = items.join()  # An asyncio.Queue has no public count.
    try:
        join.send(None)
    except StopIteration:
        return False
    except RuntimeError:  # join() has tried to wait outside the queue's loop.
        return True
    join.close()
    return True
