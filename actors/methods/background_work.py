"""The asyncio tasks and threads that an actor runs beside its calls, and the code that starts them.

An upgrade cannot move them to the fresh process. It stops them (stop_hook.py), and the new class
starts them again: in __zray_start__, or in __init__ if that has started them before.
"""

import asyncio
import gc
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import AbstractContextManager
from inspect import isawaitable, isfunction, ismethod
from types import CellType, FrameType, coroutine
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

from zray.client.task_context import Execution
from zray.host import interpreter
from zray.interrupts.reentrancy import calls_user_code
from zray.serialization.containers import MUTABLE
from zray.serialization.module_sources import is_users_class
from zray.serialization.start_hook import attributes_of, declared_transient

from .references import coroutines_of, frames_of, global_objects, package_of, reachable, usable_by
from .resources import PRIMITIVES, QUEUES, is_resource, members_of

Work = asyncio.Task[Any] | threading.Thread
Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class Construction(NamedTuple):
    """The unpicklable attributes and the work that __init__ or __setstate__ has created."""

    attributes: frozenset[str]
    work: WeakSet[Work]
    arguments: Arguments
    """The arguments of __init__. The node drops them if the actor cannot restart."""
    data: frozenset[str]
    """The other attributes. A second __init__ must not bring back those that a call has deleted."""


class Origin(NamedTuple):
    """The name of a task's coroutine, and the call and the task that have created it."""

    name: str
    execution: Execution | None
    parent: ref[Any] | None
    is_from_call: bool
    """False for the tasks of __init__ and __zray_start__, and for their descendants."""


origins = WeakKeyDictionary[object, Origin]()


def lineage_of(task: object) -> Iterator[Any]:
    """Yield a task, the task that has created it, and so on."""
    while task is not None:
        yield task
        origin = origins.get(task)
        task = origin and origin.parent and origin.parent()


def live_work(loops: Iterable[asyncio.AbstractEventLoop | None]) -> set[Work]:
    """Return the user's threads in this process, and the tasks of these loops."""
    main = threading.main_thread()
    threads = (each for each in threading.enumerate() if not each.name.startswith("zray-"))
    tasks = (task for loop in loops if loop is not None for task in asyncio.all_tasks(loop))
    work: set[Work] = {*threads, *tasks}
    return work - {main}


class ConstructionRecorder:
    """Watches an instance's creation. Make it in the thread in which that runs."""

    def __init__(self) -> None:
        self._loops = [asyncio._get_running_loop()]
        self._before = live_work(self._loops)

    def started(self, value: Any, *, is_shared: bool) -> list[Work]:
        """Return the new work that is running, without the idle threads of pools."""
        new = live_work(self._loops) - self._before
        found = {each for each in new if not is_in_pool(each)}
        if is_shared:  # Other actors start work too.
            creator = self._loops[0] and asyncio.current_task()
            found = {each for each in new if creator in lineage_of(each)}
            found -= shared_tasks(found, type(value), value).keys()
        return [*found.union(owned_by(value, new, is_shared=is_shared))]

    def finish(self, value: Any, arguments: Arguments, *, is_shared: bool) -> Construction | None:
        """Return what was created meanwhile, or None if it is nothing but data."""
        declared = declared_transient(value)
        attributes = frozenset(
            name
            for name, each in attributes_of(value).items()
            if is_resource(each) or (name in declared and each is not None)
        )
        work = owned_by(value, live_work(self._loops) - self._before, is_shared=is_shared)
        data = frozenset(attributes_of(value)).difference(attributes, declared)
        return (
            Construction(attributes, WeakSet(work), arguments, data) if attributes or work else None
        )


def owned_by(value: Any, candidates: Iterable[Work], *, is_shared: bool) -> list[Work]:
    """Return the work that an instance's attributes hold, or whose variables hold the instance.

    The process also has the work of libraries and, if it is shared, of other actors. In a dedicated
    worker, a variable with one of the instance's containers or resources counts too. Pass tasks
    only in the thread of their loop: the variables of a task that is running cannot be seen.
    """
    if not (candidates := [*candidates]):
        return []
    attributes = attributes_of(value).values()
    resources = [member for each in attributes if is_resource(each) for member in members_of(each)]
    held, marks = {*map(id, resources)}, {id(value)}
    if not is_shared:
        mutable = {*MUTABLE, *PRIMITIVES}
        marks |= held | {id(each) for each in attributes if type(each) in mutable}
        marks -= {id(each) for each in resources if isinstance(each, asyncio.AbstractEventLoop)}
    owned = [
        each
        for each in candidates
        if id(each) in held or not marks.isdisjoint(map(id, variables_of(each, type(value))))
    ]
    shared = shared_tasks(owned, type(value), value) if is_shared else {}
    return [each for each in owned if each not in shared]


def work_of(value: Any, loops: Iterable[asyncio.AbstractEventLoop], is_shared: bool) -> list[Work]:
    """Return the threads of an instance, and the tasks of its loops other than the calling one.

    In a dedicated worker all tasks and the jobs of all thread pools count, because any may have
    data of the actor.
    """
    tasks = {task for loop in loops for task in asyncio.all_tasks(loop)}
    if asyncio._get_running_loop() is not None:
        tasks.discard(asyncio.current_task())
    live = live_work(())
    threads = {*owned_by(value, live, is_shared=is_shared)}
    threads.update(() if is_shared else filter(_runs_pool_job, live))
    return [*(owned_by(value, tasks, is_shared=True) if is_shared else tasks), *threads]


def shared_tasks(candidates: Iterable[Work], cls: type, value: Any) -> dict[Work, bool]:
    """Return the tasks that may serve other instances too, each with whether that is certain.

    It is certain for a task in a global variable or in an attribute of a global object. It is
    possible for one that runs a method of a global object, or calls get() and has a global queue.
    """
    resources = filter(is_resource, attributes_of(value).values())
    held = {id(member) for each in resources for member in members_of(each)}
    frames = {
        task: frame
        for task in candidates
        if isinstance(task, asyncio.Task) and id(task) not in held
        for frame in frames_of(task)[:1]
        if not isinstance(frame.f_locals.get("self"), cls)
    }
    outside = {task: frame for task, frame in frames.items() if package_of(frame) != "asyncio"}
    if not frames:
        return {}
    public = _global_ids(cls, frames, [each.f_globals for each in outside.values()])
    private = reachable(attributes_of(value).values(), cls)

    def may_be_shared(task: asyncio.Task[Any], frame: FrameType) -> bool:
        arguments = map(frame.f_locals.get, frame.f_code.co_varnames[: frame.f_code.co_argcount])
        if any(isinstance(v.__self__ if ismethod(v) else v, cls) for v in arguments):
            return False
        if (client := frame.f_locals.get("self")) is None:
            return not interpreter.is_known or _reads_global_queue(task, public)
        # A library may keep its client in a global variable of any of its modules.
        return id(client) in public or not (is_users_class(type(client)) or id(client) in private)

    possible = {task for task, frame in outside.items() if may_be_shared(task, frame)}
    certain = {task for task in frames if id(task) in public}
    return {
        task: not certain.isdisjoint(lineage_of(task))
        for task in frames
        if any(each in certain or each in possible for each in lineage_of(task))
    }


def _reads_global_queue(task: asyncio.Task[Any], public: set[int]) -> bool:
    names = {name for frame in frames_of(task) for name in frame.f_code.co_names}
    used = usable_by(coroutines_of(task)) if names & {"get", "get_nowait"} else {}
    return any(isinstance(used[each], QUEUES) for each in used.keys() & public)


class _Search(NamedTuple):
    """The ids of the global objects, and the tasks that existed when they were found."""

    ids: set[int]
    tasks: WeakSet[Any]
    namespaces: set[int]


_searches = WeakKeyDictionary[type, _Search]()


def _global_ids(cls: type, tasks: Iterable[Any], namespaces: list[dict[str, Any]]) -> set[int]:
    """Search the globals once for all present tasks, because a shard evicts keys by thousands."""
    search, tasks, needed = _searches.get(cls), [*tasks], {*map(id, namespaces)}
    if search is None or needed - search.namespaces or any(t not in search.tasks for t in tasks):
        ids = {*global_objects(cls, (value for each in namespaces for value in each.values()))}
        present = WeakSet(asyncio.all_tasks(tasks[0].get_loop()))
        search = _searches[cls] = _Search(ids, present, needed)
    return search.ids


def variables_of(work: Work, cls: type) -> Iterator[Any]:
    """Yield the values that work uses, mostly without f_locals, whose copy keeps them alive."""
    found: list[Any] = []
    if isinstance(work, threading.Thread):
        for each in [*vars(work).values()]:  # Its target and its arguments are among them.
            found += (each, *members_of(each), each.__self__ if ismethod(each) else None)
            found += (each.__closure__ or ()) if isfunction(each) else ()
        # The thread of an executor shows its job only in its stack.
        methods = tuple(f"{base.__qualname__}." for base in cls.__mro__)
        own = (each for each in frames_of(work) if each.f_code.co_qualname.startswith(methods))
        found += (each.f_locals.get("self") for each in own)
    elif interpreter.is_known:
        found += gc.get_referents(*(each for each, _frame in coroutines_of(work)))
    else:
        found += (each for frame in frames_of(work) for each in frame.f_locals.values())
    for each in found:
        yield from gc.get_referents(each) if type(each) is CellType else (each,)


def is_in_pool(work: Work) -> bool:
    return "concurrent" in map(package_of, frames_of(work))


def _runs_pool_job(thread: Work) -> bool:
    """Return whether a thread is in a pool, and has a frame beyond that of its idle loop."""
    return [*map(package_of, frames_of(thread))].count("concurrent") > 1


def is_running(work: Work) -> bool:
    return work.is_alive() if isinstance(work, threading.Thread) else not work.done()


def describe(work: Work) -> str:
    if isinstance(work, threading.Thread):
        return f"thread {work.name!r}{' of an Executor' if is_in_pool(work) else ''}"
    return f"asyncio task {getattr(work.get_coro(), '__qualname__', work.get_name())}"


@coroutine
@calls_user_code
def run_in_steps(
    function: Callable[[], Any], step: Callable[[], AbstractContextManager[None]]
) -> Generator[Any, Any]:
    """Call a function and await its result, with a context around the code between two awaits."""
    with step():
        result = function()
    if not isawaitable(result):
        return
    steps, thrown = result.__await__(), None
    while True:
        with step():
            try:
                awaited = steps.send(None) if thrown is None else steps.throw(thrown)
            except StopIteration:
                return
        try:
            thrown = yield awaited
        except BaseException as error:
            thrown = error
