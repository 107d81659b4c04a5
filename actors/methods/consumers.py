"""Finds the tasks and threads that have not finished the items of a queue, for an upgrade.

A queue does not record its consumers, so this module looks for get() in their bytecode. A consumer
that calls task_done() is idle if the queue has no unfinished item. Any other is idle only while it
waits in get(), or sleeps between two polls. On an unknown version of Python, all work is busy.
"""

import asyncio
import gc
import queue
from collections import Counter, defaultdict
from collections.abc import Collection, Container, Iterable, Iterator
from inspect import getattr_static
from itertools import islice, pairwise
from threading import Thread
from types import AsyncGeneratorType, CodeType, FrameType, FunctionType
from typing import Any

from zray.host import interpreter
from zray.serialization.containers import CONTAINERS, values_in
from zray.serialization.start_hook import attributes_of

from .bytecode import ATTRIBUTE, STORE, current_step, is_live, item_variables, steps_of
from .references import coroutines_of, frames_of, is_users_module, package_of
from .resources import QUEUES, members_of

Work = asyncio.Task[Any] | Thread
_POPS = frozenset(("pop", "popleft", "popitem", "heappop"))
_GETS = frozenset(("get", "get_nowait"))


def awaited_queue(work: Work) -> Any:
    """Return the queue in whose get() a task or thread is, or None."""
    frames = (each for each in frames_of(work) if package_of(each) in ("asyncio", "queue"))
    gets = (each for each in frames if each.f_code.co_qualname == "Queue.get")
    return next((each.f_locals.get("self") for each in gets), None)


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
        for kind, name in (each for step in steps_of(code).values() for each in step.accesses):
            if kind == ATTRIBUTE:
                while queues:
                    calls[queues.pop()].add(name)
                owner, value = value, getattr_static(value, name, None)
                if type(value) is FunctionType and is_users_module(str(value.__module__)):
                    method = value.__code__
                    if method not in seen and method not in others:
                        seen.add(method)
                        receiver = dict.fromkeys(method.co_varnames[:1], owner)
                        stack.append((method, value.__globals__ | receiver))
            elif kind != STORE:
                value = variables.get(name)
            else:
                continue
            queues = _queues_in(value) or queues  # A subscript may come before the method.
    return {each: names for each, names in calls.items() if names & _GETS}


def _queues_in(value: Any) -> list[Any]:
    first = islice(values_in(value), 1) if type(value) in CONTAINERS else [value]
    if not any(issubclass(type(each), QUEUES) for each in first):
        return []
    return [each for each in members_of(value) if issubclass(type(each), QUEUES)]


def find_consumers(candidates: Iterable[Work], everything: Collection[Work]) -> dict[Work, bool]:
    """Return whether each consumer is busy. Pass tasks only in the thread of their loop."""
    if not interpreter.is_known:
        return dict.fromkeys(candidates, True)
    others = {frame.f_code for each in everything for frame in frames_of(each)[:1]}
    consumers = {each: queues for each in candidates if (queues := consumed_by(each, others))}
    if not consumers:
        return {}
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
        for each in _live_values(frame, frozenset())
    )


def holds_popped_item(work: Work) -> bool:
    """Return whether a task still uses an item that it has popped from a list or a deque."""
    for frame, callee in pairwise([*frames_of(work), None]):
        if frame is None or not is_users_module(package_of(frame)):
            continue
        now, steps = current_step(frame), steps_of(frame.f_code).values()
        past = [(s.line, *each) for s in steps if not s.is_after(now) for each in s.accesses]
        lines = {line for line, _kind, name in past if name in _POPS}
        if not lines:
            continue
        if max(lines) >= now.line:  # The awaited expression has the pop().
            return True
        # The target of an assignment of several lines comes before the line with the pop().
        following = [after for step, after in pairwise(steps) if step.line in lines]
        lines |= {each.line for each in following if each.opname.startswith(("STORE_", "UNPACK_"))}
        names = {name for line, kind, name in past if kind == STORE and line in lines}
        items = {id(each) for name, each in frame.f_locals.items() if name in names} - {id(None)}
        passed = callee.f_locals.values() if callee and package_of(callee) != "asyncio" else ()
        if not items.isdisjoint(map(id, (*passed, *_live_values(frame, _POPS)))):
            return True
    return False


def _sleeps_without_item(work: Work) -> bool:
    frames = frames_of(work)
    if isinstance(work, Thread):  # time.sleep() has no frame.
        frames = [each for each in frames if package_of(each) != "threading"]
        is_asleep = len(frames) == 1 and any(
            name in ("sleep", "wait") and step.line == frames[0].f_lineno
            for step in steps_of(frames[0].f_code).values()
            for _kind, name in step.accesses
        )
    else:
        is_asleep = [each.f_code for each in frames[1:]] == [asyncio.sleep.__code__]
    if not is_asleep:
        return False
    code = frames[0].f_code
    # If this function has no get(), one of its instance's methods takes the items.
    sources = frozenset(code.co_varnames[:1]) if _GETS.isdisjoint(code.co_names) else _GETS
    items = _live_values(frames[0], _GETS, item_variables(code, sources))
    return all(isinstance(each, QUEUES) for each in (*items, *_live_values(frames[0], None)))


def _live_values(
    frame: FrameType, takes: frozenset[str] | None, names: Container[str] | None = None
) -> Iterator[Any]:
    """Yield the local variables, but no arguments, that are live. See is_live() for `takes`."""
    if not is_users_module(package_of(frame)):
        return
    code, start = frame.f_code, current_step(frame).offset
    outer = {*code.co_varnames[: code.co_argcount], *code.co_freevars}
    for name, value in [*frame.f_locals.items()]:
        is_wanted = name not in outer and (names is None or name in names)
        if is_wanted and is_live(code, start, name, takes):
            yield value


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
