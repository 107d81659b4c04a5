"""A replacement for multiprocessing.Pool whose workers are actors.

Each chunk of calls goes to the next idle actor, so a slow chunk delays no other. The pool has no
thread of its own: the callback of ObjectRef.future() dispatches the next chunk.
"""

import multiprocessing
import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from zray import api, errors
from zray.client import global_state
from zray.decorators import remote
from zray.options.timeout import seconds
from zray.serialization.exceptions import decode_exception, encode_exception
from zray.state import cluster_resources
from zray.util.global_log import PackedCall, ReceivedGlobals, SentGlobals, Submission
from zray.util.worker_globals import WorkerGlobals

Call = tuple[tuple[Any, ...], dict[str, Any]]
TimeoutError = multiprocessing.TimeoutError
JoinableQueue = multiprocessing.JoinableQueue
"""This queue works only on one machine. Pool workers should share a zray.util.queue.Queue."""

_CHUNKS_PER_WORKER = 4
"""The same as in multiprocessing: enough chunks to balance the load at little cost."""


class _Failed:
    """The result of a call that raised."""

    def __init__(self, encoded: bytes) -> None:
        self.encoded = encoded

    def error(self) -> BaseException:
        return decode_exception(self.encoded)


class _PoolWorker:
    """The actor that serves as one worker of the pool."""

    def __init__(self, initializer: Any, initargs: tuple[Any, ...]) -> None:
        has_log = isinstance(initializer, PackedCall)
        self._globals = ReceivedGlobals() if has_log else WorkerGlobals()
        if initializer is not None:
            with self._globals.calling(initializer, initargs) as own_initializer:
                own_initializer(*initargs)

    def run(self, function: Any, calls: list[Call]) -> list[Any]:
        """Return each call's result or error. A PackedCall contains its calls."""
        with self._globals.calling(function, calls) as own:
            run = own if isinstance(function, PackedCall) else partial(_run_calls, own, calls)
            results: list[Any] = run()
        return results


def _run_calls(function: Callable[..., Any], calls: list[Call]) -> list[Any]:
    """Return each call's result or error. A failure does not affect the other calls."""
    results: list[Any] = []
    for args, kwargs in calls:
        try:
            results.append(function(*args, **kwargs))
        except Exception as error:
            name = getattr(function, "__qualname__", repr(function))
            results.append(_Failed(encode_exception(error, where=name, pid=os.getpid())))
    return results


def _arguments_of(calls: list[Call]) -> Iterator[Any]:
    for args, kwargs in calls:
        yield from args
        yield from kwargs.values()


class _Chunk(NamedTuple):
    """A group of calls that are sent to one worker together."""

    submission: Submission
    function: Callable[..., Any]
    calls: list[Call]
    finished: Callable[[list[Any]], None]

    def arguments(self) -> tuple[Any, list[Call]]:
        """Return the arguments for _PoolWorker.run()."""
        if not self.submission.has_code:
            return self.function, self.calls
        parts = {"function": self.function, "calls": self.calls}
        return self.submission.pack(partial(_run_calls, self.function, self.calls), parts), []


class AsyncResult:
    """The pending result of apply_async(), map_async() or starmap_async()."""

    def __init__(
        self,
        chunk_count: int,
        single: bool,
        callback: Callable[[Any], Any] | None,
        error_callback: Callable[[BaseException], Any] | None,
    ) -> None:
        self._lock = threading.Lock()
        self._done = threading.Event()
        self._parts: list[list[Any]] = [[] for _ in range(chunk_count)]
        self._remaining = chunk_count
        self._single = single
        self._callback = callback
        self._error_callback = error_callback
        self._values: list[Any] = []
        self._error: BaseException | None = None
        if chunk_count == 0:
            self._settle()

    def _receive(self, position: int, results: list[Any]) -> None:
        with self._lock:
            if self._done.is_set():
                return  # An earlier chunk has failed.
            self._parts[position] = results
            self._remaining -= 1
            failed = next((value for value in results if isinstance(value, _Failed)), None)
            if failed is not None:
                self._error = failed.error()
            elif self._remaining:
                return
            self._done.set()
        self._settle()

    def _settle(self) -> None:
        self._values = [value for part in self._parts for value in part]
        self._parts = []
        # Set this first, because a callback may query this object.
        self._done.set()
        if self._error is not None:
            if self._error_callback is not None:
                self._error_callback(self._error)
        elif self._callback is not None:
            self._callback(self._result())

    def _result(self) -> Any:
        return self._values[0] if self._single else self._values

    def wait(self, timeout: float | None = None) -> None:
        """Wait until the result is available, or until ``timeout`` seconds have passed."""
        self._done.wait(seconds(timeout, allow_negative=True))

    def ready(self) -> bool:
        """Return whether the result is available."""
        return self._done.is_set()

    def successful(self) -> bool:
        """Return whether all calls succeeded. Raise ValueError if the result is not ready."""
        if not self.ready():
            raise ValueError(f"{self!r} is not ready")
        return self._error is None

    def get(self, timeout: float | None = None) -> Any:
        """Return the result, or raise the error of the first failed call.

        Raises:
            multiprocessing.TimeoutError: the result is not ready after ``timeout`` seconds.
        """
        if not self._done.wait(seconds(timeout, allow_negative=True)):
            raise TimeoutError(f"no result within {timeout} s")
        if self._error is not None:
            raise self._error
        return self._result()


class ResultIterator:
    """The iterator that imap() and imap_unordered() return. It reads its input lazily."""

    def __init__(
        self,
        pool: Pool,
        function: Callable[..., Any],
        items: Iterable[Any],
        chunksize: int,
        ordered: bool,
    ) -> None:
        self._pool = pool
        self._function = function
        self._submission = Submission(pool._sent, function)
        self._items = iter(items)
        self._chunksize = chunksize
        self._ordered = ordered
        self._changed = threading.Condition()
        self._arrived: dict[int, list[Any]] = {}
        self._ready: deque[Any] = deque()
        self._submitted = 0
        self._taken = 0
        self._exhausted = False
        for _ in range(_CHUNKS_PER_WORKER * len(pool._workers)):
            self._submit_next()

    def _submit_next(self) -> None:
        calls: list[Call] = []
        failure: list[_Failed] = []
        try:
            for item in islice(self._items, self._chunksize):
                calls.append(((item,), {}))
        except Exception as error:
            # As in multiprocessing, an error of the iterable is its last result.
            failure, self._items = [_failed(error)], iter(())
        if not calls and not failure:
            self._exhausted = True
            return
        try:
            self._submission.add(_arguments_of(calls))
        except errors.UserError as error:
            calls, failure = [], [_failed(error)] * len(calls) + failure
        position = self._submitted
        self._submitted += 1

        def finished(results: list[Any]) -> None:
            with self._changed:
                self._arrived[position] = results + failure
                self._changed.notify_all()

        self._pool._submit(_Chunk(self._submission, self._function, calls, finished))

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return self.next()

    def next(self, timeout: float | None = None) -> Any:
        """Return the next result, or raise its error. Iteration can continue after an error.

        Raises:
            multiprocessing.TimeoutError: the result is not ready after ``timeout`` seconds.
        """
        timeout = seconds(timeout, allow_negative=True)
        if not self._ready:
            self._take_chunk(timeout)
        value = self._ready.popleft()
        if isinstance(value, _Failed):
            raise value.error()
        return value

    def _take_chunk(self, timeout: float | None) -> None:
        if self._taken == self._submitted and not self._exhausted:
            self._submit_next()
        if self._taken == self._submitted:
            raise StopIteration
        with self._changed:
            if not self._changed.wait_for(self._has_chunk, timeout):
                raise TimeoutError(f"no result within {timeout} s")
            position = self._taken if self._ordered else next(iter(self._arrived))
            self._ready.extend(self._arrived.pop(position))
        self._taken += 1
        if not self._exhausted:
            self._submit_next()

    def _has_chunk(self) -> bool:
        return self._taken in self._arrived if self._ordered else bool(self._arrived)


def _init_session(address: str | None, processes: int | None) -> None:
    """Call init(). If that starts an embedded node, give it one CPU per process."""
    from zray.launch import config, discovery

    choice = discovery.choose_node(config.resolve({"address": address}), {})
    if processes is None or choice.directory is not None or "cluster" in choice.settings:
        global_state.init(address)
    else:
        global_state.init("local", num_cpus=processes)


class Pool:
    """A pool of worker processes, with the API of multiprocessing.Pool.

    A worker gets each global of the script once, and keeps its copy. A call that uses a global that
    the driver has changed since then raises UserError.

    Args:
        processes: the number of workers. The default is the number of CPUs in the cluster. If the
            pool starts a node, that node gets this many CPUs.
        initializer: a function that each worker calls when it starts.
        initargs: the arguments of ``initializer``.
        maxtasksperchild: the number of chunks after which a worker is replaced. By default workers
            are never replaced.
        context: must be None, because zray starts the workers itself.
        ray_address: the address for zray.init(), if that has not been called yet.
        ray_remote_args: options for the worker actors.
    """

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., Any] | None = None,
        initargs: Iterable[Any] | None = None,
        maxtasksperchild: int | None = None,
        context: None = None,
        ray_address: str | None = None,
        ray_remote_args: dict[str, Any] | None = None,
    ) -> None:
        if context is not None:
            raise errors.OptionError(
                "a Pool takes no context: zray starts its workers in its own way", option="context"
            )
        if initializer is not None and not callable(initializer):
            raise TypeError(f"initializer={initializer!r} is not callable")
        for name, count in (("processes", processes), ("maxtasksperchild", maxtasksperchild)):
            if count is not None:
                _check_count(name, count)
        if not global_state.is_initialized():
            _init_session(ray_address, processes)
        if processes is None:
            processes = max(1, int(cluster_resources().get("CPU", 1)))
        self._sent = SentGlobals()
        self._setup = self._pack_setup(initializer, tuple(initargs or ()))
        self._options = {"max_restarts": -1, **(ray_remote_args or {})}
        self._calls_max = maxtasksperchild
        self._changed = threading.Condition()
        self._waiting: deque[_Chunk] = deque()
        self._in_flight = 0
        self._closed = False
        self._workers: list[Any] = [self._new_worker() for _ in range(processes)]
        self._idle: deque[int] = deque(range(processes))
        self._calls = [0] * processes

    def _pack_setup(self, initializer: Any, initargs: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return the arguments of a worker's constructor."""
        if not self._sent.is_enabled:
            return initializer, initargs
        setup = tuple if initializer is None else partial(initializer, *initargs)
        parts = {"initializer": initializer, "initargs": initargs}
        return Submission(self._sent, None).pack(setup, parts), ()

    def _new_worker(self) -> Any:
        return remote(_PoolWorker).options(**self._options).remote(*self._setup)

    # -- dispatching -----------------------------------------------------------------------------

    def _submit(self, chunk: _Chunk) -> None:
        with self._changed:
            self._waiting.append(chunk)
        self._dispatch()

    def _dispatch(self) -> None:
        while True:
            with self._changed:
                if not self._waiting or not self._idle:
                    return
                chunk, position = self._waiting.popleft(), self._idle.popleft()
                self._in_flight += 1
            self._run(chunk, position)

    def _run(self, chunk: _Chunk, position: int) -> None:
        try:
            ref = self._workers[position].run.remote(*chunk.arguments())
        except Exception as error:
            # An unpicklable argument fails only its own chunk.
            self._on_chunk_done(chunk, position, [_failed(error)] * len(chunk.calls))
            return

        def done(future: Any) -> None:
            error = future.exception()
            self._on_chunk_done(
                chunk,
                position,
                future.result() if error is None else [_failed(error)] * len(chunk.calls),
            )

        ref.future().add_done_callback(done)

    def _on_chunk_done(self, chunk: _Chunk, position: int, results: list[Any]) -> None:
        self._calls[position] += 1
        if self._calls[position] == self._calls_max and not self._closed:
            self._calls[position] = 0
            self._workers[position] = self._new_worker()  # The old actor exits with its handle.
        with self._changed:
            self._idle.append(position)
            self._in_flight -= 1
        try:
            chunk.finished(results)
        finally:
            self._dispatch()
            with self._changed:
                self._changed.notify_all()

    def _chunks(self, calls: list[Any], chunksize: int | None) -> list[list[Any]]:
        self._check_running()
        if chunksize is None:
            chunksize = max(1, -(-len(calls) // (_CHUNKS_PER_WORKER * len(self._workers))))
        _check_count("chunksize", chunksize)
        return [calls[start : start + chunksize] for start in range(0, len(calls), chunksize)]

    def _start(
        self,
        function: Callable[..., Any],
        chunks: list[list[Any]],
        single: bool,
        callback: Callable[[Any], Any] | None,
        error_callback: Callable[[BaseException], Any] | None,
    ) -> AsyncResult:
        self._check_running()
        submission = Submission(self._sent, function)
        submission.add(each for calls in chunks for each in _arguments_of(calls))
        result = AsyncResult(len(chunks), single, callback, error_callback)
        for position, calls in enumerate(chunks):

            def finished(results: list[Any], position: int = position) -> None:
                result._receive(position, results)

            self._submit(_Chunk(submission, function, calls, finished))
        return result

    # -- single calls ----------------------------------------------------------------------------

    def apply(
        self,
        func: Callable[..., Any],
        args: Iterable[Any] = (),
        kwargs: dict[str, Any] | None = None,
        *,
        kwds: dict[str, Any] | None = None,
    ) -> Any:
        """Call ``func(*args, **kwargs)`` in a worker, and return its result."""
        return self.apply_async(func, args, kwargs, kwds=kwds).get()

    def apply_async(
        self,
        func: Callable[..., Any],
        args: Iterable[Any] = (),
        kwargs: dict[str, Any] | None = None,
        callback: Callable[[Any], Any] | None = None,
        error_callback: Callable[[BaseException], Any] | None = None,
        *,
        kwds: dict[str, Any] | None = None,
    ) -> AsyncResult:
        """Start ``func(*args, **kwargs)`` in a worker, and return an AsyncResult.

        The callbacks receive the result or the error. They run in a zray thread and must return
        quickly. ``kwds`` is the standard library's name for ``kwargs``.
        """
        chunk = [(tuple(args), {**(kwargs or {}), **(kwds or {})})]
        return self._start(func, [chunk], True, callback, error_callback)

    # -- maps ------------------------------------------------------------------------------------

    def map(
        self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int | None = None
    ) -> list[Any]:
        """Return the list of ``func(item)`` for each item, in order."""
        values: list[Any] = self.map_async(func, iterable, chunksize).get()
        return values

    def map_async(
        self,
        func: Callable[[Any], Any],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Callable[[list[Any]], Any] | None = None,
        error_callback: Callable[[BaseException], Any] | None = None,
    ) -> AsyncResult:
        """Start map(), and return an AsyncResult."""
        calls: list[Call] = [((item,), {}) for item in iterable]
        return self._start(func, self._chunks(calls, chunksize), False, callback, error_callback)

    def starmap(
        self,
        func: Callable[..., Any],
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
    ) -> list[Any]:
        """Return the list of ``func(*item)`` for each item, in order."""
        values: list[Any] = self.starmap_async(func, iterable, chunksize).get()
        return values

    def starmap_async(
        self,
        func: Callable[..., Any],
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
        callback: Callable[[list[Any]], Any] | None = None,
        error_callback: Callable[[BaseException], Any] | None = None,
    ) -> AsyncResult:
        """Start starmap(), and return an AsyncResult."""
        calls: list[Call] = [(tuple(item), {}) for item in iterable]
        return self._start(func, self._chunks(calls, chunksize), False, callback, error_callback)

    def imap(
        self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int = 1
    ) -> ResultIterator:
        """Yield ``func(item)`` for each item, in order. The iterable may be infinite."""
        self._check_running()
        _check_count("chunksize", chunksize)
        return ResultIterator(self, func, iterable, chunksize, ordered=True)

    def imap_unordered(
        self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int = 1
    ) -> ResultIterator:
        """Like imap(), but yield the results in order of completion."""
        self._check_running()
        _check_count("chunksize", chunksize)
        return ResultIterator(self, func, iterable, chunksize, ordered=False)

    # -- shutdown --------------------------------------------------------------------------------

    def _check_running(self) -> None:
        if self._closed:
            raise ValueError("Pool not running")

    def close(self) -> None:
        """Stop accepting calls. Pending calls continue."""
        self._closed = True

    def terminate(self) -> None:
        """Kill the workers immediately. Pending calls fail with an error."""
        self._closed = True
        with self._changed:
            dropped, workers = list(self._waiting), self._workers
            self._waiting.clear()
            self._workers = []
        for worker in workers:
            if global_state.is_initialized():
                api.kill(worker)
        self._setup = ()
        self._sent.close()
        cancelled = _failed(errors.TaskCancelledError("the pool was terminated"))
        for chunk in dropped:
            chunk.finished([cancelled] * len(chunk.calls))

    def join(self) -> None:
        """Wait for all calls to finish, and then stop the workers. Call close() first."""
        if not self._closed:
            raise ValueError("Pool is still running: close() or terminate() it first")
        with self._changed:
            self._changed.wait_for(lambda: not self._in_flight and not self._waiting)
        self.terminate()

    def __enter__(self) -> Pool:
        self._check_running()
        return self

    def __exit__(self, *_error: object) -> None:
        self.terminate()


def _check_count(name: str, count: Any) -> None:
    if isinstance(count, bool) or not isinstance(count, int) or count < 1:
        raise ValueError(f"{name}={count!r}: it must be 1 or more")


def _failed(error: BaseException) -> _Failed:
    return _Failed(encode_exception(error, where="Pool"))
