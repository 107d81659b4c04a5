"""Detects an actor that waits for a call to itself, which cannot finish during that wait.

The wait is a deadlock if the waiting code holds something that the call needs:

- the actor's start, if it is __init__;
- the only slot of the call's concurrency group;
- the thread of the call's event loop, if it blocks instead of awaiting.

A thread or an asyncio task that a method has started holds none of these, and may wait, unless
the method awaits that task. An await that a timeout or a cancellation may end is no deadlock.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping
from threading import get_ident
from typing import NamedTuple

from zray import errors
from zray.client.function_table import loading_code
from zray.client.task_context import Execution, ExecutionInfo
from zray.host import interpreter
from zray.protocol.ids import task_number_of
from zray.protocol.method_names import MethodField, group_of
from zray.session.reference_counter import RefKey

from .. import current_task
from .awaited_calls import AwaitedObjects
from .deadlocks import Deadlocks
from .dispatcher import Dispatcher
from .event_loop import EventLoop
from .instance import Instance


class _Waiter(NamedTuple):
    instance: Instance
    running: Execution
    group: str | None
    """The concurrency group of the waiting call, or None in __init__."""


class SelfWaits:
    """Checks the waits of one worker's actors."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        deadlocks: Deadlocks,
        instances: Mapping[bytes, Instance],
        creating: Mapping[ExecutionInfo, Instance],
    ) -> None:
        self._dispatcher, self._deadlocks = dispatcher, deadlocks
        self._instances, self._creating = instances, creating
        self._session = dispatcher.context.runtime.session

    def check_wait(
        self, ref_keys: Collection[RefKey], timeout_s: float | None, needed: int | None = None
    ) -> None:
        """Raise if a thread would wait in vain for `needed` of these keys, by default for all."""
        current_task.raise_if_stop_due()
        spare = 0 if needed is None else len(ref_keys) - needed
        self._check(ref_keys, timeout_s, spare, is_blocking=True)

    def check_await(self, ref_key: RefKey) -> None:
        """Raise if a coroutine would await this key in vain."""
        self._check((ref_key,), None, 0, is_blocking=False)

    def _check(
        self,
        ref_keys: Collection[RefKey],
        timeout_s: float | None,
        spare: int,
        *,
        is_blocking: bool,
    ) -> None:
        current = current_task.current()
        if current is None:
            return
        self._deadlocks.watch()
        routes, timers = self._session.actors.by_number, self._session.timers
        identity, waiter, free = current.info.identity, None, len(ref_keys) - spare
        for ref_key in ref_keys:
            number = task_number_of(ref_key) if type(ref_key) is int else 0
            route = routes.get(number)
            if (route is not None and route.identity == identity) or number in timers:
                waiter = waiter or self._find_waiter(current)
                if waiter is None:
                    return
                # A wait with a timeout ends anyway, so only the plainest mistake cuts it short.
                is_checked = timeout_s is None or number in (waiter.running.children or ())
                if is_checked and self._is_blocked(waiter, number, is_blocking=is_blocking):
                    spare -= 1
                    if spare < 0 and (is_blocking or self._is_endless(waiter)):
                        raise _error(waiter, timeout_s, is_blocking=is_blocking)
                    continue
            free -= 1
            if not free:
                return

    def _is_endless(self, waiter: _Waiter) -> bool:
        """Return whether nothing but its result can end the await of the calling task."""
        method, task = waiter.running.task, asyncio.current_task()
        if task is None:
            return False
        method, awaited = method or task, AwaitedObjects(self._dispatcher.context.runtime)
        if waiter.group is not None:
            return awaited.needs_task(method, task)
        # No probe would look at __init__ again after the siblings of this task have ended.
        both = {id(method), id(task)}
        return not (awaited.may_be_cancelled(method, both) or awaited.may_be_cancelled(task, both))

    def _find_waiter(self, running: Execution) -> _Waiter | None:
        """Return the method or __init__ that is waiting, or None for code that it has started."""
        if running.task is None:
            is_own = running.thread == get_ident()
        else:
            loop = running.task.get_loop()
            is_on_loop = asyncio._get_running_loop() is loop
            is_own = is_on_loop and _awaits(running.task, asyncio.current_task(loop))
        if not is_own:
            return None
        if (instance := self._creating.get(running.info)) is not None:
            return _Waiter(instance, running, None)
        if (instance := self._instances.get(running.info.actor_id)) is not None:
            with instance.lock:
                for group in instance.mailbox.groups.values():
                    if any(call.execution is running for call in group.running):
                        return _Waiter(instance, running, group.name)
        return None

    def _is_blocked(self, waiter: _Waiter, number: int, *, is_blocking: bool) -> bool:
        instance, session = waiter.instance, self._session
        timer = session.timers.get(number)
        if timer is not None and timer.result is None:
            if instance.recovery is not None and instance.recovery.owns_timer(timer):
                return True  # It fires in a call of this actor.
            is_own = timer.route.identity == instance.info.identity
            return is_own and _holds(waiter, None, is_blocking=is_blocking)
        if timer is not None:
            number = timer.tick
        route = session.actors.by_number.get(number)
        call = None if route is None else route.pending.get(number)
        if route is None or call is None or route.identity != instance.info.identity:
            return False
        if call.deadline is not None:
            return False  # The deadline ends the wait.
        early_cancels = self._dispatcher.callers.early_cancels
        if (session.process, number) in early_cancels or number in session.actors.cancelled:
            return False
        return _holds(waiter, call.method, is_blocking=is_blocking) and _is_unfinished(
            instance, session.process, number
        )


def _awaits(future: object, task: object) -> bool:
    """Return whether a future is this task, or awaits it directly or through gather()."""
    awaiters = _awaiters_of(task) if interpreter.is_known else ()
    return future is task or any(_awaits(future, each) for each in awaiters)


def _awaiters_of(future: object) -> Iterator[object]:
    """Yield the tasks and gather() futures that await a future.

    A search from the other end would take quadratic time for the tasks of one gather().
    """
    for callback, _context in getattr(future, "_callbacks", None) or ():
        owner = getattr(callback, "__self__", None)
        if getattr(owner, "_fut_waiter", None) is future:
            yield owner
        elif getattr(callback, "__qualname__", "") == "gather.<locals>._done_callback":
            yield callback.__closure__[callback.__code__.co_freevars.index("outer")].cell_contents


def _holds(waiter: _Waiter, method: MethodField | None, *, is_blocking: bool) -> bool:
    """Return whether the waiter holds something that a call needs. None is any method."""
    instance = waiter.instance
    if waiter.group is None or instance.runner is None:
        return True
    if is_blocking and isinstance(instance.runner, EventLoop):
        return True  # All groups share that loop.
    is_same_group = (
        len(instance.mailbox.groups) == 1 if method is None else group_of(method) == waiter.group
    )
    if not is_same_group:
        return False
    return instance.mailbox.groups[waiter.group].limit == 1 or (
        is_blocking and instance.spec.is_async
    )


def _is_unfinished(instance: Instance, caller: bytes, number: int) -> bool:
    """Return False if the call may have finished, and only its reply is still in flight."""
    mailbox = instance.mailbox
    with instance.lock:
        if number > mailbox.last_numbers.get(caller, 0) or mailbox.find_waiting(caller, number):
            return True
        is_on_loop = isinstance(instance.runner, EventLoop)
        return is_on_loop and mailbox.find_running(caller, number) is not None


def _error(waiter: _Waiter, timeout_s: float | None, *, is_blocking: bool) -> errors.ZrayError:
    if waiter.group is None:
        advice = "Call the method on self, or do not wait for the call"
    elif waiter.instance.spec.is_async and is_blocking:
        advice = "Await the ObjectRef, because a blocking wait stops the actor's event loop"
    elif waiter.instance.runner is not None:
        advice = "Call the method on self, or raise the concurrency limit above 1"
    elif waiter.instance.recovery is not None:
        advice = "Call the method on self, or return the ObjectRef"
    else:
        advice = "Call the method on self, return the ObjectRef, or make the actor async"
    text = (
        f"deadlock: {waiter.running.name} waits for a call to its own actor, which cannot finish"
        f" before this method returns. {advice}"
    )
    if loading_code.is_active:
        text = f"deadlock: the actor waits for itself while it starts: {loading_code.EXPLANATION}"
    if timeout_s is None:
        return errors.DeadlockError(text)
    return errors.GetTimeoutError(text, timeout_s=timeout_s)
