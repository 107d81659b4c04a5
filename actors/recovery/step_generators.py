"""The generator that a method gets from a step whose function has returned one.

The step's own code runs from a request for an item up to its `yield`. The code between two items
belongs to the method. Each item becomes an entry, for which nothing waits: the items count only
after the step has ended, and an interrupted step runs again from its start.

A method that stops early ends the step with the items so far. The garbage collector may do that in
the middle of zray's own code, so that entry is only queued. It precedes the method's next output.
"""

import asyncio
import weakref
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import contextmanager
from threading import get_ident
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.client.task_context import RunningStep
from zray.interrupts.reentrancy import calls_user_code
from zray.steps import inside

from .. import current_task
from .step_table import CANCELLED, CLOSED

if TYPE_CHECKING:
    from .steps import Run, Steps


class _GeneratorStep(ABC):
    """The rules for the reader, which are the same in every attempt."""

    def __init__(self, steps: Steps, run: Run) -> None:
        self._steps, self._run, self._retries = steps, run, steps.retries
        self._has_stopped = False

    @calls_user_code
    def plain(self) -> Generator[Any, Any, Any]:
        generator = self._generate()
        next(generator)  # An unstarted generator would not notice its close().
        return generator

    @abstractmethod
    def _generate(self) -> Generator[Any, Any, Any]:
        """Yield None, and then the items."""

    def _watching_drop(self, generator: AsyncGenerator[Any, Any]) -> AsyncGenerator[Any, Any]:
        """After a `break`, asyncio closes a generator in a task that an output may precede."""
        self._hold(weakref.ref(generator, lambda _watch: self._on_dropped()))
        return generator

    def _hold(self, value: object) -> None:
        """Keep an object out of the method's reference cycles, whose finalizers have no order."""
        self._steps.held[self] = value

    def _release(self) -> None:
        self._steps.held.pop(self, None)

    def _on_dropped(self) -> None:
        self._stop_reading()

    def _stop_reading(self) -> None:
        if not self._has_stopped and self._is_in_attempt():
            self._steps.on_stopped(self._run.start.position)
        self._has_stopped = True
        self._release()

    def _is_in_attempt(self) -> bool:
        is_own_thread = get_ident() == self._run.step.thread
        return is_own_thread and self._steps.retries == self._retries and self._steps.is_in_call()

    def _check_reader(self) -> None:
        """Refuse a reader that a repeat of this call may not run."""
        start, outer = self._run.start, current_task.step()
        if not self._is_in_attempt() or (outer.position if outer else 0) != start.outer:
            raise errors.UserError(
                f"another thread, call or step reads the generator of the step {start.name}: read"
                " it where zray.step() has returned it"
            )

    @contextmanager
    def _refusing_throw(self) -> Generator[None]:
        try:
            yield
        except Exception as error:
            raise self._unsupported("throw") from error

    def _refuse_send(self, sent: object) -> None:
        if sent is not None:
            raise self._unsupported("send")

    def _unsupported(self, method: str) -> errors.UserError:
        return errors.UserError(
            f"the generator of the step {self._run.start.name} does not support {method}() or"
            f" a{method}(): pass all inputs as arguments, and stop it with close() or aclose()"
        )


class RunningGenerator(_GeneratorStep):
    """Passes on the items of a function that runs in this attempt."""

    def __init__(self, steps: Steps, run: Run, source: Any) -> None:
        super().__init__(steps, run)
        self._source, self._is_closing = source, False

    @calls_user_code
    def _generate(self) -> Generator[Any, Any, Any]:
        self._hold(self._source)
        try:
            try:
                result = yield from self._items()
            finally:
                self._release()
                with self._own_code():
                    self._source.close()
            result, wait = self._steps.finish(self._run, result)
        except GeneratorExit:
            self._stop(CLOSED)
            raise
        except Exception as error:
            self._fail(error)()
            raise
        wait()
        return result

    @calls_user_code
    def _items(self) -> Generator[Any, Any, Any]:
        item = None
        while True:
            with self._method_code():
                sent = yield item
            self._refuse_send(sent)
            self._check_reader()
            with self._own_code():
                try:
                    item = next(self._source)
                except StopIteration as end:
                    return end.value
            item = self._add_item(item)

    def asynchronous(self, wait: Callable[[], None]) -> AsyncGenerator[Any, Any]:
        """`wait` returns after the disk and the replica have the step's Start."""
        return self._watching_drop(self._generate_async(wait))

    @calls_user_code
    async def _generate_async(self, wait: Callable[[], None]) -> AsyncGenerator[Any, Any]:
        steps = self._steps
        try:
            try:
                self._check_reader()
                await steps.await_start(self._run, wait)
                self._resume()
                while True:
                    self._check_reader()
                    try:
                        item = await steps.await_own_code(self._run, anext(self._source))
                    except StopAsyncIteration:
                        break
                    item = self._add_item(item)
                    await self._await_delivery()
                    with self._method_code():
                        sent = yield item
                    self._refuse_send(sent)
            finally:
                await self._close_async()
            self._check_reader()
            _result, wait = steps.finish(self._run, None)
        except (GeneratorExit, asyncio.CancelledError) as error:
            self._stop(CLOSED if isinstance(error, GeneratorExit) else CANCELLED)
            raise
        except Exception as error:
            await share(self._fail(error))
            raise
        finally:
            self._release()
        await share(wait)

    async def _await_delivery(self) -> None:
        """Wait as an outcome does in share(), so that the method gets both in journal order."""
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            if self._is_in_attempt():
                self._steps.withdraw_item(self._run)
            raise

    @calls_user_code
    async def _close_async(self) -> None:
        if self._is_in_attempt():
            await self._steps.await_own_code(self._run, self._source.aclose())
        else:
            with self._own_code():
                await self._source.aclose()

    @contextmanager
    def _own_code(self) -> Generator[None]:
        """Outside the attempt, the generator's cleanup has only the id of the step."""
        run, is_recorded = self._run, self._is_in_attempt()
        with self._steps.own_code(run) if is_recorded else inside(RunningStep(run.step.id)):
            yield

    @contextmanager
    def _method_code(self) -> Generator[None]:
        try:
            with self._refusing_throw():
                yield
        except GeneratorExit:
            self._is_closing = True
            raise
        finally:
            self._resume()

    def _resume(self) -> None:
        if self._is_in_attempt():
            self._run = self._steps.resume(self._run)

    def _add_item(self, item: Any) -> Any:
        self._check_reader()  # The call may have ended during an await.
        item = self._steps.add_item(self._run, item)
        self._run = self._run._replace(has_yielded=True, released=len(self._run.step.calls))
        return item

    def _on_dropped(self) -> None:
        self._resume()
        self._stop(CLOSED)

    def _stop(self, kind: int) -> None:
        self._stop_reading()
        if self._is_in_attempt():
            self._steps.stop(self._run, kind)

    def _fail(self, error: Exception) -> Callable[[], None]:
        if self._is_closing:  # A repeat has no generator whose close() could raise it again.
            self._run.step.side_effect = f"raised {type(error).__name__} while it was closed"
            self._stop(CLOSED)
        elif self._is_in_attempt():
            return self._steps.fail(self._run, error)
        return lambda: None


class StoredGenerator(_GeneratorStep):
    """Passes on the items that an earlier attempt has journaled."""

    @calls_user_code
    def _generate(self) -> Generator[Any, Any, Any]:
        with self._reading() as count:
            with self._refusing_throw():
                sent = yield None
            self._refuse_send(sent)
            for index in range(count):
                self._check_reader()
                item = self._steps.repeat_item(self._run, index)
                with self._refusing_throw():
                    sent = yield item
                self._refuse_send(sent)
            self._check_reader()
            return self._steps.repeat_end(self._run)

    def asynchronous(self) -> AsyncGenerator[Any, Any]:
        return self._watching_drop(self._generate_async())

    @calls_user_code
    async def _generate_async(self) -> AsyncGenerator[Any, Any]:
        with self._reading() as count:
            for index in range(count):
                await self._await_turn(index)
                item = self._steps.repeat_item(self._run, index)
                with self._refusing_throw():
                    sent = yield item
                self._refuse_send(sent)
            await self._await_turn(None)
            self._steps.repeat_end(self._run)

    async def _await_turn(self, index: int | None) -> None:
        self._check_reader()
        await self._steps.await_stored(self._run, index)
        self._check_reader()

    @contextmanager
    def _reading(self) -> Generator[int]:
        """Give the number of the items."""
        try:
            self._check_reader()
            yield self._steps.count_items(self._run)
        except GeneratorExit:
            if self._is_in_attempt():
                self._steps.repeat_close(self._run)
            raise
        finally:
            self._stop_reading()


async def share(wait: Callable[[], None]) -> None:
    """Let the loop run before a wait for the disk, so that concurrent steps need only one."""
    await asyncio.sleep(0)
    wait()
