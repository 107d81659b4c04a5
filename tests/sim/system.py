"""Connects zray's modules to the simulation instead of the operating system.

system() replaces each module variable that refers to a clock, a source of randomness, a thread, a
lock or a socket. It finds those variables by their values, so a module may move or change without
an edit here. Only the two tables at the end name parts of zray: its I/O classes, and the variables
that belong to a process.

Files are real, in a temporary directory.
"""

import asyncio
import atexit
import contextlib
import importlib
import os
import pkgutil
import queue
import random
import select
import selectors
import shutil
import signal
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator, MutableMapping
from functools import cache, partial, wraps
from types import ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar
from weakref import WeakKeyDictionary, WeakValueDictionary

import greenlet
import lmdb
from cloudpickle import cloudpickle

import zray
from tests.sim import channels, direct_links, journaled, kernel
from tests.sim.gcs import SimProber
from tests.sim.kernel import Kernel, Variable
from tests.sim.memory import SimAvailableMemory, SimSpillThread
from zray.actor import ActorClass
from zray.actors import current_task
from zray.actors.keyed.database import StateDatabase
from zray.actors.recovery import components, rng_state
from zray.actors.tasks import blocked_detection
from zray.actors.telemetry import log_prefix, resource_usage
from zray.actors.telemetry.slow_imports import SlowImports
from zray.brokers.objects.spill_thread import SpillThread
from zray.client import asyncio_futures, global_state, placement_groups, thread_futures
from zray.client.direct_links import DirectLinks
from zray.client.io_thread import IoThread
from zray.host import malloc_tuning, stdlib_patches
from zray.interrupts.locks import OwnedRLock, RepairingLock
from zray.journal import durable_directory, journal_reader, journal_store
from zray.journal.journal import Journal
from zray.net import poller, unix_stream
from zray.net.direct_transport import DirectTransport
from zray.net.output_pipes import has_unread_output
from zray.net.rpc_stream import RpcStream
from zray.net.tcp_probe import Prober
from zray.net.wakeup_fd import WakeupFd
from zray.protocol import version
from zray.remote_function import RemoteFunction
from zray.serialization import bindings, class_cache, closures, module_sources, sources, stored_code
from zray.serialization import sys_path as recorded_path
from zray.store.available_memory import AvailableMemory

if TYPE_CHECKING:
    from tests.sim.world import World

_PACKAGES = ("actor", "actors", "brokers", "client", "host", "serialization", "session", "store")
"""The packages whose modules are imported first, because zray imports some of them lazily."""
_MODULES = (
    "state",
    "supervision",
    "keyed_actors",
    "topics.topic",
    "groups.stored_size",
    "launch.admin_client",
    "util.placement_group",
    "util.state",
    "util.scheduling_strategies",
    "util.kv",
)
_RECORDS = {value: name for name, value in vars(journal_reader).items() if name.isupper()}
_LRU_CACHE = type(cache(bool))
Place = tuple[dict[str, Any], str]


def _nothing(*_arguments: object, **_options: object) -> None:
    return


class _ChangedModule(ModuleType):
    """A copy of a module. A function that is pickled by value must not get the real one back."""

    latest: ClassVar[dict[str, ModuleType]] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return _latest_copy, (self.__name__,)


def _latest_copy(name: str) -> ModuleType:
    return _ChangedModule.latest[name]


def _changed(module: ModuleType, **replacements: Any) -> ModuleType:
    """Return a copy of a module with other values for some names."""
    copy = _ChangedModule.latest[module.__name__] = _ChangedModule(module.__name__)
    vars(copy).update(vars(module), **replacements)
    return copy


# -- clocks, random numbers and the environment --------------------------------------------------


def _clocks() -> dict[str, Callable[[], float]]:
    def clock(name: str) -> Callable[[], float]:
        def read() -> float:
            return kernel.running.world.now

        def read_ns() -> int:
            return int(kernel.running.world.now * 1e9)

        function = read_ns if name.endswith("_ns") else read
        function.__name__ = name
        return function

    names = [each.removeprefix("time.") for each in stdlib_patches.CLOCKS]
    by_id = {"clock_gettime": lambda _clock_id: kernel.running.world.now}
    return {name: clock(name) for name in names} | by_id


def _uuid4() -> uuid.UUID:
    return uuid.UUID(int=kernel.running.world.rng.getrandbits(128))


class _Environ(MutableMapping[str, str]):
    """The environment of the running process. Nodes have the real one."""

    @property
    def _values(self) -> MutableMapping[str, str]:
        return os.environ if kernel.running.thread is None else kernel.running.process.environ

    def __getitem__(self, name: str) -> str:
        return self._values[name]

    def __setitem__(self, name: str, value: str) -> None:
        self._values[name] = value

    def __delitem__(self, name: str) -> None:
        del self._values[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


class _Random:
    """The module `random`, with the global generator of the running process."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._of_models = random.Random(rng.random())

    def Random(self, seed: Any = None) -> random.Random:
        return random.Random(self._rng.random() if seed is None else seed)

    def seed(self, seed: Any = None) -> None:
        self._generator().seed(self._rng.random() if seed is None else seed)

    def _generator(self) -> random.Random:
        return self._of_models if kernel.running.thread is None else kernel.running.process.random

    def __getattr__(self, name: str) -> Any:
        return getattr(self._generator(), name)


# -- processes and files -------------------------------------------------------------------------


def _getpid() -> int:
    return 1 if kernel.running.thread is None else kernel.running.process.pid


def _exit(status: int) -> None:
    kernel.running.process.exit(status)
    kernel.running.wait(bool)


def _kill(pid: int, number: int) -> None:
    assert (pid, number) == (_getpid(), signal.SIGKILL), "a process may kill only itself"
    _exit(-number)


def _refuse_init() -> None:
    raise AssertionError("this code has no driver, and zray would start a real node for it")


def _patch(name: str, replacement: Any) -> None:
    if kernel.running.thread is not None:
        kernel.running.process.patches[name] = replacement


def _open_database(*arguments: Any, **options: Any) -> lmdb.Environment:
    environment = lmdb.open(*arguments, **options)
    if kernel.running.thread is not None:
        kernel.running.process.on_death[environment] = environment.close
    return environment


def _with_crash_points(function: Callable[..., Any], point: Callable[..., str]) -> Any:
    """Wrap a write in two crash points. `point` returns their name, given the arguments."""

    @wraps(function)
    def write(*arguments: Any) -> Any:
        if kernel.running.thread is None:
            return function(*arguments)
        process, name = kernel.running.process, point(*arguments)
        process.reaches(f"{name}: before")
        result = function(*arguments)
        process.reaches(f"{name}: after")
        return result

    return write


def _record_point(_journal: Journal, kind: int, _data: Any) -> str:
    kernel.running.world.log(f"    {kernel.running.process.name} writes {_RECORDS[kind]}")
    return "checkpoint" if kind == journal_reader.CHECKPOINT else "publish"


# -- event loops ---------------------------------------------------------------------------------


class _Selector(selectors._BaseSelectorImpl):
    """Polls the descriptors of a simulated process."""

    is_woken = False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        descriptors = kernel.running.process.descriptors

        def events() -> list[tuple[selectors.SelectorKey, int]]:
            keys = self.get_map().values()
            return [(key, selectors.EVENT_READ) for key in keys if descriptors[key.fd]()]

        kernel.running.wait(lambda: self.is_woken or events(), timeout)
        self.is_woken = False
        return events()


class _EventLoop(asyncio.SelectorEventLoop):
    """An asyncio loop on the virtual clock."""

    def __init__(self) -> None:
        super().__init__(_Selector())
        self._world = kernel.running.world
        kernel.running.process.on_death[self] = self._abandon

    def time(self) -> float:
        return self._world.now

    def _make_self_pipe(self) -> None:
        return

    def _close_self_pipe(self) -> None:
        return

    def _write_to_self(self) -> None:
        self._selector.is_woken = True

    def run_until_complete(self, future: Any) -> Any:
        """Refuse a coroutine while the kernel unwinds a worker. It would warn in a later test."""
        if kernel.running.is_closed and asyncio.iscoroutine(future):
            future.close()
            raise greenlet.GreenletExit
        return super().run_until_complete(future)

    def run_in_executor(self, _executor: Any, function: Any, *args: Any) -> Any:
        """Use a simulated thread, as a group's coordinator needs."""
        future = self.create_future()

        def run() -> None:
            try:
                settle, value = future.set_result, function(*args)
            except Exception as error:
                settle, value = future.set_exception, error
            self.call_soon_threadsafe(lambda: future.done() or settle(value))

        kernel.Thread(target=run, name="executor").start()
        return future

    def _abandon(self) -> None:
        self.set_exception_handler(_nothing)  # Its unfinished tasks end with the process.

    def __del__(self) -> None:
        return


# -- the replacements ----------------------------------------------------------------------------


def _on_simulated_lock(cls: type, base: type) -> type:
    members = {name: value for name, value in vars(cls).items() if name[:6] != "__dict"}
    members.pop("__weakref__", None)
    return type(cls.__name__, (base,), members)


def _standard_library(world: World) -> list[tuple[Any, Any]]:
    """Return each part of the standard library that zray must not use, with its replacement."""
    rng, files = random.Random(f"system {world.seed}"), kernel.running.files
    replaced: dict[ModuleType, dict[str, Any]] = {
        time: {**_clocks(), "sleep": kernel.sleep},
        os: {
            **{"environ": _Environ(), "getpid": _getpid, "_exit": _exit, "kill": _kill},
            **{"open": files.open, "close": files.close, "urandom": rng.randbytes},
            **dict.fromkeys(("chdir", "register_at_fork", "fsync"), _nothing),
            "fdatasync": _with_crash_points(_nothing, lambda _descriptor: "sync"),
        },
        threading: {
            **{name: getattr(kernel, name) for name in ("Thread", "Lock", "RLock", "Condition")},
            **{"Event": kernel.Event, "get_ident": kernel.get_ident},
            "current_thread": lambda: kernel.running.thread,
            "enumerate": list,  # Simulated programs start no threads.
        },
        queue: {"SimpleQueue": kernel.SimpleQueue},
        select: {"poll": channels.Poll},
        signal: dict.fromkeys(("signal", "pthread_kill"), _nothing),
        atexit: dict.fromkeys(("register", "unregister", "_run_exitfuncs"), _nothing),
        asyncio: {"new_event_loop": _EventLoop, "set_event_loop": _nothing},
        lmdb: {"open": _open_database},
    }
    pairs = [(random, _Random(rng)), (greenlet.greenlet, kernel.running.new_greenlet)]
    for module, values in replaced.items():
        pairs.append((module, _changed(module, **values)))
        pairs += [(getattr(module, name), value) for name, value in values.items()]
    return pairs


def _io_of_zray(world: World) -> list[tuple[Any, Any]]:
    """Return zray's own I/O classes and functions, with their replacements."""
    owned_lock = _on_simulated_lock(OwnedRLock, kernel.RLock)
    no_usage = partial(resource_usage.Reading, 0.0, 0, 0)
    return [
        (DirectTransport, channels.Transport),
        (RpcStream, channels.RpcStream),
        (has_unread_output, bool),
        (WakeupFd, channels.Wakeup),
        (unix_stream, _changed(unix_stream, connect=channels.Channel)),
        (poller.is_readable, channels.is_readable),
        (Prober, partial(SimProber, world)),
        (SpillThread, partial(SimSpillThread, world)),
        (OwnedRLock, owned_lock),
        (RepairingLock, _on_simulated_lock(RepairingLock, owned_lock)),
        (stdlib_patches.patch, _patch),
        # All nodes share one variable, which a starting process would set back for the others.
        (version.in_use, lambda _cluster_version=0: version.own_release().newest),
        (log_prefix, _changed(log_prefix, install=_nothing)),
        (AvailableMemory, SimAvailableMemory),
        (malloc_tuning.retain_freed_memory, _nothing),
        (blocked_detection.demand_s, float),
        (resource_usage.UsageMonitor, partial(resource_usage.UsageMonitor, read=no_usage)),
        (SlowImports, lambda *_all: SimpleNamespace(install=_nothing, check=_nothing)),
    ]


def _module_sources() -> module_sources.ModuleSources:
    imported = module_sources.ModuleSources()
    imported._packages.add("tests")  # Otherwise journals would store each test that is imported.
    return imported


_PROCESS_VARIABLES: dict[ModuleType, dict[str, Callable[[], Any]]] = {
    global_state: {"_runtime": _nothing, "in_worker": bool, "_lock": kernel.RLock},
    cloudpickle: {
        "_DYNAMIC_CLASS_TRACKER_BY_CLASS": WeakKeyDictionary,
        "_DYNAMIC_CLASS_TRACKER_BY_ID": WeakValueDictionary,
    },
    current_task: {"main": _nothing},
    asyncio_futures: {"_last_state": lambda: _nothing},
    thread_futures: {"_thread": thread_futures._FuturesThread},
    placement_groups: {"_bundle_cache": dict},
    durable_directory: {"_held": dict},
    bindings: {"active": _nothing},
    class_cache: dict.fromkeys(("_sent", "_sent_by_digest", "_loaded", "_last_installed"), dict),
    closures: {"_sent": dict, "_templates": dict},
    module_sources: {"imported": _module_sources},
    sources: {"_fetch": _nothing, "_texts": dict, "_requested": dict},
    stored_code: {"used": dict, "provided": dict},
}
"""The module variables that belong to a process, each with the function that makes its value."""


# -- installing them -----------------------------------------------------------------------------


def _zray_modules() -> list[ModuleType]:
    return [each for name, each in list(sys.modules.items()) if name.partition(".")[0] == "zray"]


@cache
def import_all() -> None:
    """Import the modules that a run may need. One that is imported later would not be changed."""
    names = [f"zray.{name}" for name in _MODULES]
    for name in _PACKAGES:
        package = importlib.import_module(f"zray.{name}")
        names += [each.name for each in pkgutil.walk_packages(package.__path__, f"zray.{name}.")]
    for name in names:
        if not name.endswith(("__main__", "tensors")):
            importlib.import_module(name)
    for name in zray.__all__:
        getattr(zray, name)


@cache
def _places_by_value(_module_count: int) -> tuple[dict[int, list[Place]], list[threading.local]]:
    """Index the variables of zray's modules by their values, and list the thread-local ones."""
    places: dict[int, list[Place]] = {}
    thread_locals = {}
    for module in _zray_modules():
        for name, value in vars(module).items():
            places.setdefault(id(value), []).append((vars(module), name))
            if isinstance(value, threading.local):
                thread_locals[id(value)] = value
    return places, list(thread_locals.values())


def _clear_caches(modules: list[ModuleType]) -> None:
    """Empty the workers' lru_caches, whose keys would keep a whole run and its files alive."""
    names = ("zray.actors.", "zray.serialization.closure_tasks")  # A cached closure saves a fetch.
    for module in (each for each in modules if each.__name__.startswith(names)):
        for value in vars(module).values():
            if type(value) is _LRU_CACHE and value.cache_parameters()["maxsize"] is not None:
                value.cache_clear()


def _with_cleanup(options: Callable[..., Any], undo: contextlib.ExitStack) -> Callable[..., Any]:
    """Wrap options(), whose cached variants would keep this run alive and slow each collection."""

    @wraps(options)
    def cleaned(self: Any, /, **given: Any) -> Any:
        undo.callback(self._variants.clear)
        return options(self, **given)

    return cleaned


def _places_of(module: ModuleType, name: str, places: dict[int, list[Place]]) -> list[Place]:
    """Return the place of a module's variable, and those of the modules that import it."""
    value = vars(module)[name]
    same = () if value is None or value is False else places.get(id(value), ())
    imports = [each for each in same if each[1] == name and each[0] is not vars(module)]
    return [(vars(module), name), *imports]


@contextlib.contextmanager
def _deferred_interrupt() -> Iterator[None]:
    """Hold the first Ctrl-C until the end of a run. A simulated worker would swallow it."""

    def hold(_number: int, _frame: object) -> None:
        signal.signal(signal.SIGINT, handler)

    handler = signal.signal(signal.SIGINT, hold)
    try:
        yield
    finally:
        if signal.signal(signal.SIGINT, handler) is not hold:
            signal.raise_signal(signal.SIGINT)


@contextlib.contextmanager
def system(world: World) -> Iterator[Kernel]:
    """Run zray's code on the world's clock, on seeded randomness and in a temporary directory."""
    import_all()
    modules = _zray_modules()
    places, thread_locals = _places_by_value(len(modules))
    variables = [
        Variable(_places_of(module, name, places), initial)
        for module, names in _PROCESS_VARIABLES.items()
        for name, initial in names.items()
    ]
    kernel.running = Kernel(world, variables, thread_locals)
    base = "/dev/shm" if os.path.isdir("/dev/shm") else None
    # The name must not contain "zray", or the leak check of concurrent tests would report it.
    world.directory = tempfile.mkdtemp(prefix="sim-", dir=base)
    with _deferred_interrupt(), contextlib.ExitStack() as undo:

        def replace(place: Place, value: Any) -> None:
            namespace, name = place
            undo.callback(namespace.__setitem__, name, namespace[name])
            namespace[name] = value

        def replace_attribute(owner: Any, name: str, value: Any) -> None:
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)

        undo.callback(shutil.rmtree, world.directory)
        undo.callback(_clear_caches, modules)
        undo.callback(sys.set_asyncgen_hooks, *sys.get_asyncgen_hooks())
        undo.callback(sys.path.__setitem__, slice(None), sys.path[:])
        for real, simulated in (*_standard_library(world), *_io_of_zray(world)):
            for place in places.get(id(real), ()):
                replace(place, simulated)
        for variable in variables:
            value = variable.initial()
            for place in variable.places:
                replace(place, value)
        replace_attribute(global_state, "before_implicit_init", _refuse_init)
        replace_attribute(cloudpickle, "uuid", SimpleNamespace(uuid4=_uuid4))
        replace_attribute(recorded_path, "record_initial", _nothing)
        replace_attribute(recorded_path, "_initial", None)
        replace_attribute(IoThread, "__bases__", (kernel.Thread,))
        replace_attribute(DirectLinks, "_adopt", direct_links.adopt)
        replace_attribute(rng_state, "modules", {})  # Another test may have imported numpy.random.
        replace_attribute(journal_store, "_EXIT_WAIT_S", -1.0)  # A node cannot sleep here.
        replace_attribute(components, "Journal", journaled.open_journal)
        for owner in (ActorClass, RemoteFunction):
            replace_attribute(owner, "options", _with_cleanup(owner.options, undo))
        for owner, name, point in (
            (Journal, "append", _record_point),
            (Journal, "start_at", lambda *_all: "cut"),
            (StateDatabase, "commit", lambda *_all: "database"),
        ):
            replace_attribute(owner, name, _with_crash_points(getattr(owner, name), point))
        undo.callback(kernel.running.close)
        yield kernel.running
    late = sorted(each.__name__ for each in set(_zray_modules()) - set(modules))
    assert not late, f"{late} would have used the real system: add them to _MODULES"
