"""Finds the tasks and threads that have not finished the items of a queue, for an upgrade.

A queue does not record its consumers, so this module looks for get() in their bytecode. A consumer
that calls task_done() is idle if the queue has no unfinished item. Any other is idle only while it
waits in get(), or sleeps between two polls.
"""

from __future__ import annotations

import asyncio
import dis
import queue
from collections import Counter, defaultdict
from collections.abc import Collection, Container, Iterable
from inspect import getattr_static
from itertools import islice
from threading import Thread
from types import CodeType, FunctionType
from typing import Any

from zray.serialization.start_hook import attributes_of

from .references import frames_of, is_users_module, package_of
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
    frames = [each for each in frames_of(work) if is_users_module(package_of(each))]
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
                        stack.append((method, {**value.__globals__, "self": owner}))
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
        if not any("get" in names for names in queues.values()):
            return not (all(each.empty() for each in queues) and _is_between_polls(work))
        if (awaited := awaited_queue(work)) is None:
            awaited = next((each for each in queues if proxies[each] > 0), None)
            proxies[awaited] -= 1
        return awaited is None or not awaited.empty()

    return {each: is_busy(each, queues) for each, queues in consumers.items()}


def holds_batch(work: Work, value: Any) -> bool:
    """Return whether a consumer has items in a local list that it will read again.

    The lists of the instance `value` do not count, because an upgrade saves them.
    """
    saved = {*map(id, attributes_of(value).values())}
    for frame in (each for each in frames_of(work) if is_users_module(package_of(each))):
        variables = frame.f_locals.items()
        lists = {k for k, v in variables if type(v) is list and v and id(v) not in saved}
        lists -= {*frame.f_code.co_varnames[: frame.f_code.co_argcount]}
        for each in dis.get_instructions(frame.f_code):
            if each.offset > frame.f_lasti and each.opname.startswith(("LOAD_FAST", "STORE_FAST")):
                names = each.argval if type(each.argval) is tuple else (each.argval,)
                if each.opname.startswith("LOAD") and lists.intersection(names):
                    return True
                lists.discard(names[0])
    return False


def _is_between_polls(work: Work) -> bool:
    """Return whether a task sleeps, and does nothing else before its loop's end or next poll."""
    frames = frames_of(work)
    if [each.f_code for each in frames[1:]] != [asyncio.sleep.__code__]:
        return False
    for each in dis.get_instructions(frames[0].f_code):
        if each.offset > frames[0].f_lasti:
            if each.opname == "JUMP_BACKWARD" or each.argval in ("empty", "qsize", "get_nowait"):
                return True
            if each.opname.startswith(("CALL", "STORE_ATTR", "STORE_SUBSCR")):
                break
    return False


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
