"""A concurrent.futures.Executor that runs its calls as tasks on the cluster.

The executor queues calls locally and submits only a window of them as tasks. A future can be
cancelled until its call has been submitted.
"""

import concurrent.futures
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from zray import api, errors
from zray.client import global_state
from zray.client.thread_futures import RefFuture
from zray.options.table import TaskOptions
from zray.options.timeout import seconds
from zray.protocol import knobs
from zray.protocol.units import RESOURCE_UNITS
from zray.refs import ObjectRef
from zray.remote_function import RemoteFunction
from zray.serialization import arrays
from zray.serialization.blob import PLAIN
from zray.serialization.closure_tasks import transient
from zray.state import cluster_resources
from zray.util.global_log import ReceivedGlobals, SentGlobals, Submission
from zray.util.worker_globals import WorkerGlobals

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker


_IDLE_S = 0.05
"""The idle time after which the thread exits, so that a missing shutdown() delays nothing."""
_RESIZE_CHECK_S = 1.0
"""The interval at which to check whether the cluster has grown, while calls are queued."""
_NAMES_MAX = knobs.counts(256)
"""The number of functions whose tasks get their names. Further ones share the executor's name."""
_COLLECT_MAX = knobs.waits(256, tiny=1)
"""The maximum number of results to collect before submitting more calls."""
_WINDOW_MAX = knobs.waits(4096)
"""The number of submitted calls. Further ones wait in the executor."""
_UNSUPPORTED = {
    "initializer": (
        "workers are shared with other tasks: pass the initializer's result as an argument or"
        " a ref, or use zray.util.multiprocessing.Pool, which has its own workers and an"
        " initializer"
    ),
    "mp_context": "zray starts its workers in its own way",
    "max_tasks_per_child": "use max_calls=, which counts the calls of one function",
    "thread_name_prefix": "calls run in processes",
    "num_returns": "a future has one result",
}
_UNSUPPORTED["initargs"] = _UNSUPPORTED["initializer"]


class _Window:
    """An adaptive limit on the number of submitted calls.

    A submitted call saves a round trip when a worker becomes free, but can no longer be cancelled.
    The window is therefore twice the number of slots, and grows while it completes within QUICK_S.

    Args:
        slots: the number of calls that can run concurrently.
    """

    QUICK_S = 0.02

    def __init__(self, slots: int) -> None:
        self.slots = slots
        self.count = min(2 * slots, _WINDOW_MAX)
        self._remaining = self.count
        self._since = 0.0

    def on_finished(self, count: int, now: float) -> None:
        """Count finished calls. After a full window, resize it by the time that it took."""
        self._remaining -= count
        if self._remaining > 0:
            return
        took_s, self._since = now - self._since, now
        if took_s < self.QUICK_S:
            self.count *= 4
        elif took_s > 4 * self.QUICK_S:
            self.count //= 4
        if self.count > _WINDOW_MAX:
            knobs.reached("_WINDOW_MAX")
        self.count = max(min(2 * self.slots, _WINDOW_MAX), min(self.count, _WINDOW_MAX))
        self._remaining = self.count


class _BrokenWorkerError(errors.WorkerCrashedError, BrokenProcessPool):
    """The worker of a call died. Handlers for ProcessPoolExecutor's error catch it too."""


class _ExitError(Exception):
    """Carries a SystemExit to the future. Raising that directly would end the worker."""


class _Future[T](RefFuture[T]):
    """A future that raises the same errors as one of ProcessPoolExecutor."""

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
    """A call that has not been submitted yet."""

    __slots__ = ("args", "function", "future", "kwargs", "submission")

    def __init__(
        self,
        submission: Submission,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> None:
        submission.add((*args, *kwargs.values()))
        self.submission = submission
        self.function = function
        self.args = args
        self.kwargs = kwargs
        self.future: RefFuture[Any] = _Future()

    def task_arguments(self) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the positional and keyword arguments of the task, which begin with a function."""
        function, args, kwargs = self.function, self.args, self.kwargs
        if self.submission.has_code and not kwargs and PLAIN.issuperset(map(type, args)):
            return (self.submission.pack_shared(function), *args), {}
        if self.submission.has_code:
            inner = dict[int | str, Any](enumerate(args)) | kwargs
            outer = {key: each for key, each in inner.items() if _is_task_argument(each)}
            bound = partial(_call_with, function, inner | dict.fromkeys(outer), [*outer])
            parts = {"function": function, "args": args, "kwargs": kwargs}
            return (self.submission.pack(bound, parts), *outer.values()), {}
        if "self" in kwargs:  # This keyword would collide with that of .remote().
            function, kwargs = partial(function, **kwargs), {}
        return (function, *args), kwargs


def _is_task_argument(value: Any) -> bool:
    """Return whether a value stays outside a packed call. Tasks resolve refs and share arrays."""
    if type(value) is arrays.array_type:
        return not value.dtype.hasobject
    return isinstance(value, ObjectRef)


def _call_with(
    function: Callable[..., Any], arguments: dict[Any, Any], keys: list[Any], /, *values: Any
) -> Any:
    """Call a function. `arguments` has positions and keywords, and `values` are those of `keys`."""
    arguments.update(zip(keys, values, strict=True))
    args = [each for key, each in arguments.items() if type(key) is int]
    return function(*args, **{key: each for key, each in arguments.items() if type(key) is not int})


def places_for(request: Mapping[str, int]) -> int:
    """Return the number of tasks that the cluster can run concurrently.

    Args:
        request: the resources of one task, from TaskOptions.resource_request().
    """
    totals = cluster_resources()
    fits = [int(totals.get(name, 0) * RESOURCE_UNITS // amount) for name, amount in request.items()]
    return max(1, min(fits, default=_WINDOW_MAX))


def _call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    try:
        return function(*args, **kwargs)
    except SystemExit as exited:
        raise _ExitError(*exited.args) from exited


def _new_task_function(worker_globals: ReceivedGlobals | WorkerGlobals) -> Callable[..., Any]:
    """Return the remote function of one executor. Each worker's copy of it has the globals."""

    def call(_token: str, kept: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        is_chunk = type(function) is partial and function.func is _call_each
        with kept.calling(function.args[0] if is_chunk else function, (args, kwargs)) as own:
            if is_chunk:
                return _call(_call_each, own, *function.args[1:], *args)
            return _call(own, *args, **kwargs)

    bound = transient(call, os.urandom(8).hex(), worker_globals)
    bound.__name__ = _call.__name__
    return bound


def _call_each(function: Callable[..., Any], width: int, /, *args: Any) -> list[Any]:
    """Call a function with `width` arguments at a time. Refs in a nested list would not resolve."""
    return [function(*args[start : start + width]) for start in range(0, len(args), width)]


class Executor(concurrent.futures.Executor):
    """An executor that runs calls as tasks on all nodes of the cluster.

    Calls and results are pickled, as with ProcessPoolExecutor, but lambdas and functions of
    __main__ work too. An ObjectRef argument is replaced by its value, so an array that many calls
    need can be sent once: ``executor.submit(f, zray.put(array))``.

    A worker gets each global of the script once, and keeps its copy. submit() and map() raise
    UserError for a call that uses a global that the driver has changed since then.

    A call runs at most once, unless max_retries or retry_exceptions is set. If its worker dies, its
    future gets a WorkerCrashedError that is also a BrokenProcessPool. Other calls are not affected.

    Args:
        max_workers: the maximum number of concurrent calls. The default is the cluster's capacity.
            If the cluster grows, the limit may briefly be exceeded; use ``resources`` for a strict
            limit.
        task_options: options for the tasks, such as num_cpus, resources, max_retries or
            runtime_env.

    Raises:
        OptionError: an option is not valid for tasks.
    """

    def __init__(self, max_workers: int | None = None, **task_options: Any) -> None:
        if max_workers is not None and (isinstance(max_workers, bool) or max_workers < 1):
            raise ValueError(f"max_workers must be greater than 0, and is {max_workers!r}")
        for name in _UNSUPPORTED.keys() & task_options:
            raise errors.OptionError(f"{name}: {_UNSUPPORTED[name]}", option=name)
        if not task_options.get("retry_exceptions"):
            task_options.setdefault("max_retries", 0)
        options = TaskOptions.parse(task_options)
        self._is_named = options.name is not None
        self._request = options.resource_request()
        self._client: CoreWorker = global_state.runtime()
        self._sent = SentGlobals()
        worker_globals = ReceivedGlobals() if self._sent.is_enabled else WorkerGlobals()
        self._task = RemoteFunction(_new_task_function(worker_globals), options)
        self._by_name: dict[str, RemoteFunction] = {}
        self._limit = max_workers
        self._window = _Window(places_for(self._request))
        self._max_workers = max_workers or self._window.slots
        """Dask reads this attribute to decide how many calls to keep in flight."""
        self._changed = threading.Condition()
        self._waiting: deque[_Call] = deque()
        self._in_flight: dict[Any, tuple[ObjectRef[Any], RefFuture[Any]]] = {}
        self._arrived: deque[Any] = deque()
        self._thread: threading.Thread | None = None
        self._closed = False

    # -- calls ---------------------------------------------------------------------------------

    def submit[**P, T](
        self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        """Schedule ``fn(*args, **kwargs)`` to run on the cluster, and return its future.

        Raises:
            RuntimeError: the executor has been shut down.
            BrokenExecutor: the zray session has ended.
        """
        return self._submit([_Call(Submission(self._sent, fn), fn, args, kwargs)])[0]

    def _submit(self, calls: list[_Call]) -> list[RefFuture[Any]]:
        if not calls:
            return []  # map() may have submitted all its calls before shutdown().
        try:
            self._client.connection.check_usable()
        except errors.ZrayError as error:
            raise concurrent.futures.BrokenExecutor(str(error)) from error
        with self._changed:
            if self._closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            if self._thread is None:
                thread = threading.Thread(target=self._serve, name="zray-executor")
                thread.start()  # This can fail at interpreter exit. The thread waits for the lock.
                self._thread = thread
            for call in calls:
                # Submit only this caller's own calls: an interrupt here must not affect a future
                # that another caller already holds.
                if self._waiting or len(self._in_flight) >= self._in_flight_limit():
                    self._waiting.append(call)
                else:
                    self._submit_task(call)
            self._changed.notify_all()
        return [call.future for call in calls]

    def map[T](
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Return an iterator over the results of ``fn`` for each item, in order.

        A failed call raises its error when its result is reached.

        Args:
            fn: a function that takes one item of each iterable.
            iterables: the arguments. The shortest iterable determines the number of calls.
            timeout: the time limit for all results, in seconds from this call. None waits forever.
            chunksize: the number of items that are sent to a worker together.
            buffersize: the maximum number of calls whose results have not been consumed. The
                iterables are read only that far ahead. None submits all calls at once.

        Raises:
            TimeoutError: the timeout expired.
        """
        if chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        timeout_s = seconds(timeout, allow_negative=True)
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        items = zip(*iterables, strict=False)
        submission = Submission(self._sent, fn)
        if chunksize == 1:
            calls = (_Call(submission, fn, args, {}) for args in items)
            return _results(self._submit, calls, deadline, buffersize)
        chunks = iter(lambda: list(islice(items, chunksize)), [])
        call_chunk = partial(_call_each, fn, len(iterables))
        calls = (
            _Call(submission, call_chunk, tuple(chain.from_iterable(chunk)), {}) for chunk in chunks
        )
        if buffersize is not None:
            buffersize = -(-buffersize // chunksize)
        parts = _results(self._submit, calls, deadline, buffersize)
        return _flatten(parts)

    # -- submitting and collecting ---------------------------------------------------------------

    def _in_flight_limit(self) -> int:
        """Return the limit on submitted calls. Those without a free CPU wait at the nodes."""
        limit, window = self._limit, self._window
        if limit == 1:
            return 1  # One worker runs its calls in order, and tasks may overtake each other.
        return window.count if limit is None or limit >= window.slots else limit

    def _submit_task(self, call: _Call) -> None:
        """Submit a call as a task, unless it was cancelled."""
        future = call.future
        if not future.set_running_or_notify_cancel():
            return
        try:
            self._client.connection.check_usable()
            args, kwargs = call.task_arguments()
            ref = self._task_of(call.function).remote(*args, **kwargs)
        except Exception as error:  # An unpicklable call fails only its own future.
            future.set_exception(error)
            return
        self._in_flight[ref.key] = (ref, future)
        if self._client.waiter.add_callback(ref.key, partial(self._arrived.append, ref.key)):
            self._arrived.append(ref.key)

    def _task_of(self, function: Any) -> RemoteFunction:
        """Return a task named after the function, because durations are estimated per name."""
        named = function
        while isinstance(named, partial):
            named = named.args[0] if named.func is _call_each else named.func
        name = getattr(named, "__qualname__", type(named).__qualname__)
        task = self._by_name.get(name)
        if task is None:
            if self._is_named:
                return self._task
            if len(self._by_name) >= _NAMES_MAX:
                knobs.reached("_NAMES_MAX")
                return self._task
            task = self._by_name[name] = self._task.options(name=name)
        return task

    def _serve(self) -> None:
        """Collect results and submit calls until the executor is idle."""
        while self._keep_running():
            self._await_result()
            self._settle()

    def _keep_running(self) -> bool:
        """Fill the window. Return False if the thread should exit."""
        with self._changed:
            self._fill_window()
            if self._in_flight:
                return True
            if not self._closed:
                self._changed.wait_for(lambda: self._in_flight or self._closed, _IDLE_S)
            if not self._in_flight:
                self._thread = None
                if self._closed:
                    self._sent.close()
                return False
        return True

    def _fill_window(self) -> None:
        """Submit queued calls until the window is full. The caller holds the lock."""
        limit = self._in_flight_limit()
        while self._waiting and len(self._in_flight) < limit:
            self._submit_task(self._waiting.popleft())

    def _await_result(self) -> None:
        """Wait for a result, and check on timeout whether the cluster has grown."""
        try:
            if self._client.receiver.wait_until(partial(bool, self._arrived), _RESIZE_CHECK_S):
                return
            if self._waiting:
                self._window.slots = places_for(self._request)
                self._window.count = max(self._window.count, 2 * self._window.slots)
        except errors.ZrayError:  # The session has ended. Each future gets the error from its ref.
            with self._changed:
                self._arrived.extend(self._in_flight.keys() - set(self._arrived))

    def _settle(self) -> None:
        """Refill the window, and then resolve the futures of the finished calls."""
        arrived = self._arrived
        with self._changed:
            if len(arrived) > _COLLECT_MAX:
                knobs.reached("_COLLECT_MAX")
            count = min(len(arrived), _COLLECT_MAX)
            # When the session ends, both _await_result() and a callback may report a key.
            keys = dict.fromkeys(arrived.popleft() for _ in range(count))
            finished = [self._in_flight.pop(key) for key in keys if key in self._in_flight]
            self._window.on_finished(count, time.monotonic())
            self._fill_window()
        for ref, future in finished:
            future.settle(ref)

    # -- shutdown --------------------------------------------------------------------------------

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls.

        Args:
            wait: whether to wait for the pending calls. In either case they finish before the
                program exits.
            cancel_futures: whether to cancel the calls that have not been submitted to the cluster.
        """
        with self._changed:
            self._closed = True
            if cancel_futures:
                while self._waiting:
                    future = self._waiting.popleft().future
                    if future.cancel():
                        future.set_running_or_notify_cancel()  # Wakes futures.wait().
            self._changed.notify_all()
            thread = self._thread
            if thread is None:
                self._sent.close()
        if wait and thread is not None:
            thread.join()

    def abort(self) -> None:
        """Stop accepting calls, and cancel the queued and running ones. See zray.cancel()."""
        self.shutdown(wait=False, cancel_futures=True)
        with self._changed:
            running = [ref for ref, _future in self._in_flight.values()]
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
        del future  # Break the cycle between the error and this frame.


def _flatten(parts: Iterator[list[Any]]) -> Generator[Any]:
    for part in parts:
        part.reverse()
        while part:
            yield part.pop()
