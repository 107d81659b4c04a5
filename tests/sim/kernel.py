"""The processes and threads in which the simulation runs the real code of drivers and workers.

Each thread is a greenlet, and scheduling is cooperative: a thread runs in no virtual time until it
blocks, and an event of the world resumes it after a random delay. A killed process is never
resumed, so no `finally` clause runs, as after SIGKILL. The test itself is a thread too. While it
blocks, it runs the world's events.

All processes share one interpreter. A context switch therefore exchanges the module variables that
belong to a process, and the thread-local ones.
"""

import asyncio
import contextlib
import fcntl
import itertools
import math
import os
import queue
import random
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from greenlet import GreenletExit, getcurrent, greenlet

if TYPE_CHECKING:
    from tests.sim.world import World

Ready = Callable[[], object]
_WAKE_S = 0.00003
"""The mean time that a thread needs to wake up."""
_PREEMPTED_S = 0.02
"""The longest time for which a loaded machine keeps a runnable thread waiting."""
_UNWINDS_MAX = 20

running: Kernel = None
"""The kernel of the current run. system.py sets it."""


class Abort(BaseException):
    """Unwinds the test after an event has failed. The program under test must not catch it."""


class Variable(NamedTuple):
    """A module variable of which each process has its own value."""

    places: list[tuple[dict[str, Any], str]]
    """The namespace and name in its module, and in each module that imports it."""
    initial: Callable[[], Any]


class Process:
    """The state that an operating system keeps for a process."""

    def __init__(self, name: str, environ: dict[str, str]) -> None:
        self.kernel = kernel = running
        self.name = name
        self.environ = environ
        self.pid = 1000 + len(kernel.processes)
        self.dead = False
        self.stopped = False
        self.threads: list[Thread] = []
        self.variables = [each.initial() for each in kernel.variables]
        self.patches: dict[str, Any] = {}
        """The functions of the standard library that this process has replaced, by dotted name."""
        self.random = random.Random(f"{kernel.world.seed} {self.pid}")
        self.descriptors: dict[int, Ready] = {}
        """For each descriptor that the process can poll, a test of whether it is readable."""
        self.on_death: dict[object, Callable[[], object]] = {}
        """Releases the process's file locks and databases."""
        kernel.processes.append(self)

    def add_descriptor(self, is_readable: Ready) -> int:
        number = next(self.kernel.descriptor_numbers)
        self.descriptors[number] = is_readable
        return number

    def notify(self) -> None:
        """Schedule the blocked threads whose conditions have become true."""
        for thread in self.threads:
            if thread.ready is not None and thread.ready():
                thread.wake_soon()

    def resume(self) -> None:
        """Continue, as after SIGCONT."""
        self.stopped = False
        for thread in self.threads:
            if thread.is_deferred:
                thread.wake_soon()

    def reaches(self, point: str) -> None:
        """Pass a crash point, which only a worker has."""

    def exit(self, status: int) -> None:
        """Handle os._exit(), or the return of the main thread."""
        raise AssertionError(f"{self.name} exits with status {status}")

    def crash(self, _reason: str) -> None:
        """Kill the process. If the calling thread belongs to it, this does not return."""
        self.dead = True
        while self.on_death:
            self.on_death.popitem()[1]()
        if self.kernel.thread is not None and self.kernel.thread.process is self:
            self.kernel.wait(bool)


class Thread:
    """Replaces threading.Thread."""

    def __init__(
        self,
        group: None = None,
        target: Callable[..., object] | None = None,
        name: str = "thread",
        args: tuple[Any, ...] = (),
        *,
        daemon: bool = False,
    ) -> None:
        del group, daemon
        self.name = name
        self.ident: int | None = None
        self.ready: Ready | None = None
        """The condition for which the thread is blocked, until it has been scheduled."""
        self.is_deferred = False
        """Whether the thread would run if its process were not stopped."""
        self.locals: list[dict[str, Any]] = [{} for _ in running.locals]
        self.loop: asyncio.AbstractEventLoop | None = None
        self.task: asyncio.Task[Any] | None = None
        self.greenlet: greenlet | None = None
        self._call = target, args
        self._wait_number = 0
        self._has_ended = False

    def run(self) -> None:
        target, args = self._call
        target(*args)

    def start(self, process: Process | None = None) -> None:
        """Start the thread, by default in the process of the caller."""
        self.attach(process or running.process)
        self.greenlet = self.kernel.new_greenlet(self._main, self.kernel.root)
        self.wake_soon()

    def attach(self, process: Process) -> None:
        self.process = process
        self.kernel = process.kernel
        self.ident = next(self.kernel.thread_numbers)
        process.threads.append(self)

    def _main(self) -> None:
        try:
            self.run()
        except Exception as error:
            error.add_note(f"in the thread {self.name} of {self.process.name}")
            self.kernel.fail(error)
        finally:
            self._has_ended = True
            self.process.threads.remove(self)

    def is_alive(self) -> bool:
        return self.ident is not None and not self._has_ended

    def join(self, timeout: float | None = None) -> None:
        wait_for(lambda: not self.is_alive(), timeout)

    def block(self, ready: Ready, deadline: float) -> None:
        self.ready = ready
        self._wait_number += 1
        if deadline < math.inf:
            number = self._wait_number
            self.kernel.world.at(deadline, "timeout", lambda: self._time_out(number))

    def _time_out(self, number: int) -> None:
        if number == self._wait_number and self.ready is not None:
            self.wake_soon()

    def wake_soon(self) -> None:
        world = self.kernel.world
        self.ready = None
        self.is_deferred = False
        delay_s = world.rng.expovariate(1 / _WAKE_S)
        if world.rng.random() < world.slow / 4:
            delay_s = world.rng.uniform(0.0, _PREEMPTED_S)
        world.after(delay_s, "thread", self._wake)

    def _wake(self) -> None:
        if self.process.stopped:
            self.is_deferred = True
        elif not self.process.dead:
            self.kernel.switch_to(self)


class Files:
    """The descriptors that zray has opened. The death of a process releases their locks."""

    def __init__(self) -> None:
        self._inodes: dict[int, int] = {}

    def open(self, *arguments: Any, **options: Any) -> int:
        return self._add(os.open(*arguments, **options))

    def dup(self, descriptor: int) -> int:
        return self._add(os.dup(descriptor))

    def _add(self, descriptor: int) -> int:
        self._inodes[descriptor] = os.fstat(descriptor).st_ino
        for process in running.processes:
            process.on_death.pop(descriptor, None)
        if running.thread is not None:
            running.process.on_death[descriptor] = partial(self._unlock, descriptor)
        return descriptor

    def close(self, descriptor: int) -> None:
        self._inodes.pop(descriptor, None)
        os.close(descriptor)

    def _is_open(self, descriptor: int) -> bool:
        """Return False also if a file object has closed the descriptor."""
        try:
            return os.fstat(descriptor).st_ino == self._inodes.get(descriptor)
        except OSError:
            return False

    def _unlock(self, descriptor: int) -> None:
        if self._is_open(descriptor):
            fcntl.flock(descriptor, fcntl.LOCK_UN)

    def close_all(self) -> None:
        for descriptor in [each for each in self._inodes if self._is_open(each)]:
            self.close(descriptor)


class Kernel:
    """The scheduler of one run.

    Args:
        variables: the module variables that belong to a process.
        thread_locals: the instances of threading.local in modules.
    """

    def __init__(
        self, world: World, variables: list[Variable], thread_locals: list[threading.local]
    ) -> None:
        self.world = world
        self.variables = variables
        self.locals = [vars(each) for each in thread_locals]
        self.root = getcurrent()
        self.processes: list[Process] = []
        self.thread: Thread | None = None
        """The running thread, or None while a node or the GCS runs."""
        self.step: Callable[[], None] = world.step
        """Runs one event while the test's own thread is blocked."""
        self.failure: Exception | None = None
        self.is_closed = False
        self.files = Files()
        self.on_close: list[Callable[[], object]] = []
        self.thread_numbers = itertools.count(1)
        self.descriptor_numbers = itertools.count(1 << 20)
        self._greenlets: list[greenlet] = []
        self._installed: Process | None = None
        """The process whose variables are in the modules."""
        self._woken: Thread | None = None

    @property
    def process(self) -> Process:
        assert self.thread is not None, "only a driver or a worker may do this"
        return self.thread.process

    def new_greenlet(self, run: Callable[..., object], parent: greenlet) -> greenlet:
        """Create a greenlet that stays referenced. Its collection would unwind its stack."""
        new = greenlet(run, parent)
        self._greenlets.append(new)
        return new

    def fail(self, error: Exception) -> None:
        """End the run. The thread that has found the error may be inside the program under test."""
        if self.failure is None and not self.is_closed:
            self.failure = error

    # -- context switches ------------------------------------------------------------------------

    def enter(self, thread: Thread) -> None:
        """Make a thread the running one."""
        self.thread = thread
        process, previous = thread.process, self._installed
        if process is not previous:
            self._installed = process
            for at, (places, _initial) in enumerate(self.variables):
                if previous is not None:
                    previous.variables[at] = places[0][0][places[0][1]]
                for namespace, name in places:
                    namespace[name] = process.variables[at]
        for values, own in zip(self.locals, thread.locals, strict=True):
            values.update(own)
        asyncio._set_running_loop(thread.loop)
        if thread.task is not None:
            asyncio._enter_task(thread.loop, thread.task)

    def leave(self) -> Thread:
        """Save the state of the running thread, and return that thread."""
        thread = self.thread
        for values, own in zip(self.locals, thread.locals, strict=True):
            own.clear()
            own.update(values)
            values.clear()
        thread.loop = asyncio._get_running_loop()
        # The current task belongs to the real thread, and not to its loop.
        thread.task = None if thread.loop is None else asyncio.current_task(thread.loop)
        if thread.task is not None:
            asyncio._leave_task(thread.loop, thread.task)
        asyncio._set_running_loop(None)
        self.thread = None
        return thread

    @contextlib.contextmanager
    def outside(self) -> Iterator[None]:
        """Let the running thread call the code of nodes, which belongs to no process here."""
        thread = self.leave()
        try:
            yield
        finally:
            self.enter(thread)

    def switch_to(self, thread: Thread) -> None:
        """Run a thread until it blocks."""
        if thread.greenlet is None:
            self._woken = thread
            return
        self.enter(thread)
        thread.greenlet.switch()
        self.leave().process.notify()

    def wait(self, ready: Ready, timeout_s: float | None = None) -> bool:
        """Let others run until a condition holds or the timeout expires, and return ready()."""
        assert self.thread is not None, "a node must not block"
        deadline = math.inf if timeout_s is None else self.world.now + timeout_s
        while not self.is_closed:
            thread = self.thread
            thread.block(ready, deadline)
            if thread.greenlet is None:
                self._run_events()
            else:
                thread.greenlet = getcurrent()  # The turn of a key has a greenlet of its own.
                self.root.switch()
            if (is_ready := bool(ready())) or self.world.now >= deadline:
                return is_ready
        raise GreenletExit

    def _run_events(self) -> None:
        """Run the world until it wakes the test's own thread."""
        process = self.process
        with self.outside():
            self._woken = None
            process.notify()
            while self._woken is None and self.failure is None:
                try:
                    self.step()
                except Exception as error:
                    self.fail(error)
        if self.failure is not None:
            raise Abort

    def run_test_in(self, process: Process) -> None:
        """Make the test's own code the main thread of a process."""
        if self.thread is not None:
            self.leave()
        thread = Thread(name="test")
        thread.attach(process)
        self.enter(thread)

    def close(self) -> None:
        """Unwind all stacks, which the garbage collector cannot free."""
        self.is_closed = True
        if self.thread is not None:
            self.leave()
        self.run_test_in(Process("cleanup", {}))
        for process in self.processes:
            process.dead = True
        for each in reversed(self._greenlets):
            if each:
                each.parent = self.root
            for _ in range(_UNWINDS_MAX):
                with contextlib.suppress(Exception):  # Its files and connections are gone.
                    if each:
                        asyncio._set_running_loop(None)
                        each.throw()
        self._greenlets.clear()
        for process in self.processes:
            while process.on_death:
                process.on_death.popitem()[1]()
        self.leave()
        for close in self.on_close:
            close()
        self.files.close_all()


# -- what a thread can call ----------------------------------------------------------------------


def wait_for(ready: Ready, timeout_s: float | None = None) -> bool:
    """Block the calling thread unless a condition holds. Only its own process may change that."""
    return bool(ready()) or running.wait(ready, timeout_s)


def sleep(seconds: float) -> None:
    running.wait(bool, seconds)


def get_ident() -> int:
    return threading.get_ident() if running.thread is None else running.thread.ident


class Lock:
    """Replaces threading.Lock."""

    _is_locked = False

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_locked and not (
            blocking and running.wait(lambda: not self._is_locked, None if timeout < 0 else timeout)
        ):
            return False
        self._is_locked = True
        return True

    def release(self) -> None:
        self._is_locked = False

    def locked(self) -> bool:
        return self._is_locked

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *_error: object) -> None:
        self.release()


class RLock:
    """Replaces threading.RLock."""

    _owner: Thread | None = None
    _depth = 0

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        is_taken = self._depth and self._owner is not running.thread
        if is_taken and not (
            blocking and running.wait(lambda: not self._depth, None if timeout < 0 else timeout)
        ):
            return False
        self._owner = running.thread
        self._depth += 1
        return True

    def release(self) -> None:
        self._depth -= 1

    def locked(self) -> bool:
        return self._depth > 0

    def _is_owned(self) -> bool:
        return self._depth > 0 and self._owner is running.thread

    def _recursion_count(self) -> int:
        return self._depth if self._is_owned() else 0

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *_error: object) -> None:
        self.release()


class Condition(RLock):
    """Replaces threading.Condition."""

    _notifications = 0

    def wait(self, timeout: float | None = None) -> bool:
        seen, depth = self._notifications, self._depth
        self._depth = 0
        is_notified = running.wait(lambda: self._notifications != seen, timeout)
        self.acquire()
        self._depth = depth
        return is_notified

    def notify_all(self) -> None:
        self._notifications += 1


class Event:
    """Replaces threading.Event."""

    _is_set = False

    def set(self) -> None:
        self._is_set = True

    def clear(self) -> None:
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def wait(self, timeout: float | None = None) -> bool:
        return wait_for(self.is_set, timeout)


class SimpleQueue:
    """Replaces queue.SimpleQueue."""

    def __init__(self) -> None:
        self._items: list[Any] = []

    def put(self, item: Any) -> None:
        self._items.append(item)

    def get(self, timeout: float | None = None) -> Any:
        if not wait_for(lambda: self._items, timeout):
            raise queue.Empty
        return self._items.pop(0)

    def get_nowait(self) -> Any:
        return self.get(0.0)
