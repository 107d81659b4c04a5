"""step(), which journals the outcome of a function (actors/recovery/steps.py)."""

import inspect
import os
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

from zray.client import global_state
from zray.client.task_context import RunningStep, running_step
from zray.interrupts.reentrancy import calls_user_code


@calls_user_code
def step[**P, R](function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a function, and journal its result or exception before returning it.

    If the calling method runs again, after a crash or in a replay, it gets that outcome and the
    function does not run. A step that a crash has interrupted runs again, with the same
    ``get_runtime_context().step_id``. Await the step if the function is async. Outside the methods
    of a journaled actor or key, this only calls the function.

    If the function returns a generator, plain or async, so does the step. The method gets a copy of
    each item as it comes. After the generator has ended, or the method has stopped it, a repeat
    gets the stored items. An interrupted generator runs again from its start.

    The function may wait for tasks and calls. It must not change the actor's attributes or its own
    arguments, because a repeat gets only its outcome. That outcome may have parts of those, and a
    repeat gets the same objects.

    Raises:
        CallRecoveryError: an earlier attempt of the method has taken another step here, or its
            outcome has a part of the state that this attempt cannot find.
        SerializationError: the result or an item cannot be pickled, or it contains an ObjectRef.
        UserError: a thread other than the method's own has called this function. A generator raises
            it for send() and throw(), and for a reader in another thread, call or step.
    """
    if not callable(function):
        raise TypeError(
            f"zray.step() takes a function and then its arguments, not a {type(function).__name__}:"
            " write zray.step(f, x) in place of zray.step(f(x))"
        )
    call = partial(function, *args, **kwargs)
    if global_state.in_stepper:
        return cast("R", global_state.replay_step(call))
    runtime = global_state.runtime_if_ready()
    recorder = None if runtime is None else runtime.hooks.recorder
    run = None if recorder is None else recorder.step_runner()
    return cast("R", (run or run_unrecorded)(call))


@calls_user_code
def run_unrecorded(call: Callable[[], Any]) -> Any:
    with inside(running := RunningStep(os.urandom(16).hex())):
        box = [call(), object()]
    # A generator that has other readers, or has begun, is a value like any other.
    is_only_here = sys.getrefcount(box[0]) == sys.getrefcount(box[1])
    result = box[0]
    has_begun = inspect.isgenerator(result) and inspect.getgeneratorstate(result) != "GEN_CREATED"
    if is_generator(result) and is_only_here and not has_begun:
        generate = _generate_inside if inspect.isgenerator(result) else _generate_async_inside
        return generate(running, result)
    return _await_inside(running, result) if inspect.iscoroutine(result) else result


def is_generator(value: object) -> bool:
    """Return True for a plain or async generator, but not for one of types.coroutine()."""
    is_plain = inspect.isgenerator(value) and not inspect.isawaitable(value)
    return is_plain or inspect.isasyncgen(value)


@calls_user_code
async def _await_inside(running: RunningStep, awaitable: Awaitable[Any]) -> Any:
    with inside(running):
        return await awaitable


@calls_user_code
def _generate_inside(running: RunningStep, source: Any) -> Generator[Any, Any, Any]:
    """Do as `yield from` does. The code between two items is no part of the step."""
    resume, argument = source.send, None
    while True:
        with inside(running):
            try:
                item = resume(argument)
            except StopIteration as end:
                return end.value
        try:
            resume, argument = source.send, (yield item)
        except GeneratorExit:
            with inside(running):
                return source.close()
        except BaseException as thrown:
            resume, argument = source.throw, thrown


@calls_user_code
async def _generate_async_inside(running: RunningStep, source: Any) -> AsyncGenerator[Any, Any]:
    resume, argument = source.asend, None
    while True:
        try:
            item = await _await_inside(running, resume(argument))
        except StopAsyncIteration:
            return
        try:
            resume, argument = source.asend, (yield item)
        except GeneratorExit:
            await _await_inside(running, source.aclose())
            raise
        except BaseException as thrown:
            resume, argument = source.athrow, thrown


@contextmanager
def inside(running: RunningStep) -> Generator[None]:
    """Make the calling code, and the asyncio tasks that it creates, a part of a step."""
    outer = running_step.get()
    running_step.set(running)
    try:
        yield
    finally:
        if running_step.get() is running:  # The garbage collector closes a coroutine anywhere.
            running_step.set(outer)
