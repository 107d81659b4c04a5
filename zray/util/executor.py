"""Executor: concurrent.futures.Executor whose calls are tasks, on any node.

What    Executor, for code that takes an executor of the standard library: asyncio, Dask, tools that
        map over files. A call is handed to the nodes when there is room for it, and can be
        cancelled until then. _Ahead says how much room there is.
Never   runs a call in this process, or takes back one that may have begun.
"""

from __future__ import annotations

import concurrent.futures
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from zray import _global_state, api, errors
from zray.client.thread_futures import RefFuture
from zray.options.table import TaskOptions
from zray.options.timeout import seconds
from zray.protocol.units import RESOURCE_UNITS
from zray.refs import ObjectRef
from zray.remote_function import RemoteFunction
from zray.state import cluster_resources

if TYPE_CHECKING:
    from zray.client.core_worker import Runtime

P = ParamSpec("P")
T = TypeVar("T")

_IDLE_S = 0.05
"""A thread without work ends after so long: a program that forgets shutdown() ends as soon."""
_LOOK_S = 1.0
"""While calls wait, the cluster may have grown: how often to ask."""
_NAMES_MAX = 256
_TAKEN_MAX = 256
"""Results taken in at once, before more calls are handed out."""
_REFUSED = {
    "initializer": "the workers serve others as well: pass what it makes as an argument, or a ref"
    " of it; zray.util.multiprocessing.Pool has workers of its own, and an initializer",
    "mp_context": "zray starts its workers in its own way",
    "max_tasks_per_child": "name max_calls=, which counts the calls of one function",
    "thread_name_prefix": "calls run in processes",
    "num_returns": "a future has one result",
}
_REFUSED["initargs"] = _REFUSED["initializer"]


class _Ahead:
    """How many calls may be with the nodes: twice as many as can run, more where they are quick.

    What waits there costs no way to and fro when a worker is free, but can't be cancelled any
    more. So it is as much as ends within some milliseconds.

    Args:
        places: how many can run at once.
    """

    QUICK_S = 0.02
    COUNT_MAX = 4096

    def __init__(self, places: int) -> None:
        self.places = places
        self.count = min(2 * places, self.COUNT_MAX)
        self._left = self.count
        self._since = 0.0

    def ended(self, count: int, now: float) -> None:
        """So many calls have ended: when as many have as there was room for, judge the time."""
        self._left -= count
        if self._left > 0:
            return
        took_s, self._since = now - self._since, now
        if took_s < self.QUICK_S:
            self.count *= 4
        elif took_s > 4 * self.QUICK_S:
            self.count //= 4
        self.count = max(min(2 * self.places, self.COUNT_MAX), min(self.count, self.COUNT_MAX))
        self._left = self.count


class _BrokenWorkerError(errors.WorkerCrashedError, BrokenProcessPool):
    """The worker of a call died. Handlers for ProcessPoolExecutor's error catch it too."""


class _ExitError(Exception):
    """Carries a SystemExit to the future. Raised as it is, it would end the worker."""


class _Future(RefFuture[T]):
    """A future with the errors that a future of ProcessPoolExecutor has."""

    def set_exception(self, exception: BaseException | None) -> None:
        if isinstance(exception, _ExitError):
            cause, exception = exception, SystemExit(*exception.args)
            exception.__cause__ = cause
        elif isinstance(exception, errors.WorkerCrashedError):
            exception = _BrokenWorkerError(
                str(exception),
                pid=exception.pid,
                exit_code=exception.exit_code,
                attempts=exception.attempts,
            )
        super().set_exception(exception)


class _Call:
    """One that has not been handed to the nodes."""

    __slots__ = ("args", "function", "future", "kwargs")

    def __init__(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        self.function = function
        self.args = args
        self.kwargs = kwargs
        self.future: RefFuture[Any] = _Future()


def places_for(request: Mapping[str, int]) -> int:
    """Return how many tasks all nodes together can run at once.

    Args:
        request: what each of them holds, as TaskOptions.resource_request() has it.
    """
    totals = cluster_resources()
    fits = [int(totals.get(name, 0) * RESOURCE_UNITS // amount) for name, amount in request.items()]
    return max(1, min(fits, default=_Ahead.COUNT_MAX))


def _call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    try:
        return function(*args, **kwargs)
    except SystemExit as exited:
        raise _ExitError(*exited.args) from exited


def _call_each(function: Callable[..., Any], width: int, /, *args: Any) -> list[Any]:
    """Call it with so many arguments at a time. In a list of them refs would stay refs."""
    return [function(*args[at : at + width]) for at in range(0, len(args), width)]


class Executor(concurrent.futures.Executor):
    """Runs calls as tasks, on all nodes.

    Calls and results are pickled, as with ProcessPoolExecutor, but functions may be any, lambdas
    and those of __main__ too. An ObjectRef among the arguments arrives as its value, so that an
    array which many calls take is sent once: ``executor.submit(f, zray.put(array))``.

    A call runs once, unless max_retries or retry_exceptions is given. If its worker dies, its
    future has a WorkerCrashedError that is also a BrokenProcessPool; the other calls go on.

    Args:
        max_workers: calls that run at once, at most; None: as many as the cluster has room for.
            Where that grows meanwhile, more may run for a moment: name resources= to rule it out.
        task_options: of the tasks, such as num_cpus, resources, max_retries or runtime_env.

    Raises OptionError for what tasks don't take.
    """

    def __init__(self, max_workers: int | None = None, **task_options: Any) -> None:
        if max_workers is not None and (isinstance(max_workers, bool) or max_workers < 1):
            raise ValueError(f"max_workers must be greater than 0, and is {max_workers!r}")
        for name in _REFUSED.keys() & task_options:
            raise errors.OptionError(f"{name}: {_REFUSED[name]}", option=name)
        if not task_options.get("retry_exceptions"):
            task_options.setdefault("max_retries", 0)
        options = TaskOptions.parse(task_options)
        self._is_named = options.name is not None
        self._request = options.resource_request()
        self._task = RemoteFunction(_call, options)
        self._by_name: dict[str, RemoteFunction] = {}
        self._client: Runtime = _global_state.runtime()
        self._limit = max_workers
        self._ahead = _Ahead(places_for(self._request))
        self._max_workers = max_workers or self._ahead.places
        """Dask reads it: how many calls to have under way."""
        self._changed = threading.Condition()
        self._waiting: deque[_Call] = deque()
        self._under_way: dict[Any, tuple[ObjectRef[Any], RefFuture[Any]]] = {}
        self._arrived: deque[Any] = deque()
        self._thread: threading.Thread | None = None
        self._closed = False

    # -- calls ---------------------------------------------------------------------------------

    def submit(
        self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        """Have fn(*args, **kwargs) run on some node; returns its future at once.

        Raises RuntimeError after shutdown(), and BrokenExecutor where the session has ended.
        """
        return self._submit([_Call(fn, args, kwargs)])[0]

    def _submit(self, calls: list[_Call]) -> list[RefFuture[Any]]:
        if not calls:
            return []  # map() may have handed out all of them before shutdown().
        try:
            self._client.connection.check_usable()
        except errors.ZrayError as error:
            raise concurrent.futures.BrokenExecutor(str(error)) from error
        with self._changed:
            if self._closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            if self._thread is None:
                thread = threading.Thread(target=self._serve, name="zray-executor")
                thread.start()  # It waits for the lock. A program that ends may start none.
                self._thread = thread
            for call in calls:
                # Whoever is interrupted here never had the future, so no call of others is handed
                # over by this thread.
                if self._waiting or len(self._under_way) >= self._room():
                    self._waiting.append(call)
                else:
                    self._hand_over(call)
            self._changed.notify_all()
        return [call.future for call in calls]

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Yield fn(item) for each item, in order; of several iterables fn gets an item of each.

        Args:
            fn: the function.
            iterables: the shortest one ends it.
            timeout: seconds from now in which each result must be there; None waits for ever.
            chunksize: items that go to a worker together.
            buffersize: calls whose results were not taken yet, at most; iterables are read as far.
                None: all are submitted at once.

        Raises what fn raised, at its turn, and TimeoutError.
        """
        if chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        timeout_s = seconds(timeout, may_be_over=True)
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        items = zip(*iterables, strict=False)
        if chunksize == 1:
            calls = (_Call(fn, args, {}) for args in items)
            return _results(self._submit, calls, deadline, buffersize)
        chunks = iter(lambda: list(islice(items, chunksize)), [])
        together = partial(_call_each, fn, len(iterables))
        calls = (_Call(together, tuple(chain.from_iterable(chunk)), {}) for chunk in chunks)
        if buffersize is not None:
            buffersize = -(-buffersize // chunksize)
        parts = _results(self._submit, calls, deadline, buffersize)
        return _flat(parts)

    # -- handing over, and taking in -------------------------------------------------------------

    def _room(self) -> int:
        """Return how many calls may be with the nodes: what finds no CPU may wait there."""
        limit, ahead = self._limit, self._ahead
        return ahead.count if limit is None or limit >= ahead.places else limit

    def _hand_over(self, call: _Call) -> None:
        """Make a call a task, unless it was cancelled."""
        future, function, args, kwargs = call.future, call.function, call.args, call.kwargs
        if not future.set_running_or_notify_cancel():
            return
        if "self" in kwargs:  # .remote() has one itself.
            function, kwargs = partial(function, **kwargs), {}
        try:
            self._client.connection.check_usable()
            ref = self._task_of(function).remote(function, *args, **kwargs)
        except Exception as error:  # What can't be sent is the fault of this call alone.
            future.set_exception(error)
            return
        self._under_way[ref.key] = (ref, future)
        if self._client.waiter.call_back(ref.key, partial(self._arrived.append, ref.key)):
            self._arrived.append(ref.key)

    def _task_of(self, function: Any) -> RemoteFunction:
        """Return the task under the function's name: the nodes learn how long each one takes."""
        named = function
        while isinstance(named, partial):
            named = named.args[0] if named.func is _call_each else named.func
        name = getattr(named, "__qualname__", type(named).__qualname__)
        task = self._by_name.get(name)
        if task is None:
            if self._is_named or len(self._by_name) >= _NAMES_MAX:
                return self._task
            task = self._by_name[name] = self._task.options(name=name)
        return task

    def _serve(self) -> None:
        """Take results in and hand calls out, until there is nothing to do."""
        while self._goes_on():
            self._await_result()
            self._settle()

    def _goes_on(self) -> bool:
        """Hand out what there is room for; False: this thread ends."""
        with self._changed:
            self._hand_out()
            if self._under_way:
                return True
            if not self._closed:
                self._changed.wait_for(lambda: self._under_way or self._closed, _IDLE_S)
            if not self._under_way:
                self._thread = None
                return False
        return True

    def _hand_out(self) -> None:
        """Make tasks of the calls that there is room for. The caller holds the lock."""
        room = self._room()
        while self._waiting and len(self._under_way) < room:
            self._hand_over(self._waiting.popleft())

    def _await_result(self) -> None:
        """Wait until a result is here, or the cluster may have grown."""
        try:
            if self._client.receiver.wait_until(partial(bool, self._arrived), _LOOK_S):
                return
            if self._waiting:
                self._ahead.places = places_for(self._request)
                self._ahead.count = max(self._ahead.count, 2 * self._ahead.places)
        except errors.ZrayError:  # The session has ended, and each future has that from its ref.
            with self._changed:
                self._arrived.extend(self._under_way.keys() - set(self._arrived))

    def _settle(self) -> None:
        """Give the futures of what has arrived their results, the nodes more calls before."""
        arrived = self._arrived
        with self._changed:
            count = min(len(arrived), _TAKEN_MAX)
            # At the end of a session both _await_result() and the client may tell of one.
            keys = dict.fromkeys(arrived.popleft() for _ in range(count))
            ended = [self._under_way.pop(key) for key in keys if key in self._under_way]
            self._ahead.ended(count, time.monotonic())
            self._hand_out()
        for ref, future in ended:
            future.settle(ref)

    # -- the end ---------------------------------------------------------------------------------

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Take no more calls.

        Args:
            wait: return when all calls have ended. They end in any case, before the program does.
            cancel_futures: cancel those that no node has yet.
        """
        with self._changed:
            self._closed = True
            if cancel_futures:
                while self._waiting:
                    future = self._waiting.popleft().future
                    if future.cancel():
                        future.set_running_or_notify_cancel()  # Who waits for several hears of it.
            self._changed.notify_all()
            thread = self._thread
        if wait and thread is not None:
            thread.join()

    def abort(self) -> None:
        """Take no more calls, and stop those that run: see zray.cancel()."""
        self.shutdown(wait=False, cancel_futures=True)
        with self._changed:
            running = [ref for ref, _future in self._under_way.values()]
        for ref in running:
            api.cancel(ref)


def _results(
    submit: Callable[[list[_Call]], list[RefFuture[Any]]],
    calls: Iterator[_Call],
    deadline: float | None,
    buffersize: int | None,
) -> Iterator[Any]:
    """Submit calls now, and return an iterator that yields their results in order."""
    futures = deque(submit(list(islice(calls, buffersize))))

    def each() -> Generator[Any]:
        try:
            while futures:
                if buffersize is not None:
                    futures.extend(submit(list(islice(calls, 1))))
                yield _result(futures.popleft(), deadline)
        finally:
            for future in futures:
                future.cancel()

    return each()


def _result(future: RefFuture[Any], deadline: float | None) -> Any:
    try:
        return future.result(None if deadline is None else deadline - time.monotonic())
    finally:
        future.cancel()
        del future  # An error would keep the frame, and with it the error.


def _flat(parts: Iterator[list[Any]]) -> Generator[Any]:
    for part in parts:
        part.reverse()
        while part:
            yield part.pop()
