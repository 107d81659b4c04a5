"""get, put, wait, cancel, kill and get_actor.

What    Checks what the program gives, and hands it to the runtime of the refs.
Never   starts a node itself: zray/_global_state.py does.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from zray import errors
from zray._global_state import init, is_initialized, runtime, runtime_if_ready, shutdown
from zray.options.timeout import seconds
from zray.protocol import messages
from zray.protocol.outcome import ELSEWHERE
from zray.refs import ObjectRef, ObjectRefGenerator, RefSequence
from zray.serialization.blob import Snapshot

if TYPE_CHECKING:
    from zray.actor import ActorHandle
    from zray.client.core_worker import Runtime

_FEW = 64
"""Refs that zray.wait() looks at one by one."""


def get(refs: Any, *, timeout: float | None = None, writable: bool = False) -> Any:
    """Return the value of a ref, or the values of a list of refs, waiting for them.

    Args:
        refs: an ObjectRef, a list or tuple of them, or what f.map() returned.
        timeout: seconds to wait at most; None waits for ever.
        writable: copy all arrays at once, also those that were read-only when they were sent;
            otherwise only the pages are copied that you write to.

    Raises:
        The error the task ended with: a TaskError that is also an instance of the user's type. Of
            several refs the first that has failed is enough, however long the others take.
        GetTimeoutError: the time is over.
    """
    if timeout is not None:
        timeout = seconds(timeout)
    if type(refs) is ObjectRef:
        return refs.client.getter.get_one(refs, timeout, writable=writable)
    if isinstance(refs, RefSequence):
        return refs.client.getter.get_map(refs.batches, timeout, writable=writable)
    if isinstance(refs, (list, tuple)):
        if not refs:
            return []
        client = runtime_if_ready()
        for ref in refs:
            if type(ref) is not ObjectRef or ref.client is not client:
                _refuse_member(ref, "get")
        return refs[0].client.getter.get_many(refs, timeout, writable=writable)
    if isinstance(refs, ObjectRefGenerator):
        return refs  # As in Ray: each of its items is a ref.
    message = f"zray.get() takes an ObjectRef or a list of them, not {refs!r}"
    raise errors.OptionTypeError(message, option="refs")  # In Ray it is a ValueError.


def _check_bool(name: str, value: Any) -> None:
    if not isinstance(value, bool):
        raise TypeError(f"{name}={value!r}: it is True or False")


def _refuse_member(ref: Any, function: str) -> None:
    """Raise for what is no usable ref: of another type, or of a session that has ended."""
    if isinstance(ref, ObjectRefGenerator) and function == "wait":
        ref._client.connection.check_usable()
    elif isinstance(ref, ObjectRef):
        ref.client.connection.check_usable()
    else:
        message = f"zray.{function}() takes ObjectRefs, and the list holds {ref!r}"
        raise errors.OptionTypeError(message, option="refs")


def put(value: Any) -> Any:
    """Store a value and return its ObjectRef. The value is immutable from now on."""
    current = runtime()
    if isinstance(value, ObjectRef):
        raise TypeError("zray.put() of an ObjectRef would be a ref to a ref: pass the ref itself")
    try:
        if not (current.lock._is_owned() and current.connection.is_reentered()):
            return current.objects.put(value, partial(ObjectRef, current))
    except errors.ReentrantWaitError:
        pass  # A handler needs store memory, and has interrupted a request of its own thread.
    snapshot = Snapshot(value)
    snapshot.encoded()  # The caller gets the error if the value cannot be pickled.
    return current.deferred.add(partial(put, snapshot))


def wait(
    refs: Sequence[Any],
    *,
    num_returns: int = 1,
    timeout: float | None = None,
    fetch_local: bool = True,
) -> tuple[list[Any], list[Any]]:
    """Wait until num_returns of the refs are ready: (ready, not ready), order kept.

    Args:
        refs: distinct ObjectRefs, or generators (ready when they have an item).
        num_returns: how many to wait for; ready holds at most as many.
        timeout: seconds to wait at most; None waits for ever, 0 only looks.
        fetch_local: a ref is ready when its value is on this node, and is brought here for that;
            False: when it is there at all, on whichever node.
    """
    if isinstance(refs, (ObjectRef, ObjectRefGenerator)):
        raise TypeError("zray.wait() takes a list of refs, not a single one")
    timeout = seconds(timeout)
    _check_bool("fetch_local", fetch_local)
    given = list(refs)
    if isinstance(num_returns, bool) or not isinstance(num_returns, int):
        raise TypeError(f"num_returns={num_returns!r}: it is an int")
    if not 1 <= num_returns <= max(1, len(given)):
        raise ValueError(
            f"num_returns={num_returns} of {len(given)} refs: it is at least 1 and"
            " at most their number"
        )
    if not given:
        return [], []
    current = runtime_if_ready()
    is_short = len(given) <= _FEW and fetch_local
    if is_short and current is not None and current.connection.node_died is None:
        found = _split_ready(current, given, num_returns)
        if found is not None:
            return found
    from zray.client.wait import split  # A program that never blocks in wait() skips this import.

    keys, generators = check_refs(given, "wait")
    return split(runtime(), given, keys, generators, num_returns, timeout, fetch=fetch_local)


def check_refs(refs: list[Any], function: str) -> tuple[list[Any], list[Any]]:
    """Return the key of each ref (a generator itself) and which are generators.

    Raises for what is no usable ref; generators are usable only by ``wait``.
    """
    client = runtime_if_ready()
    try:
        # One quick look: whoever waits for one of n refs at a time comes here n times.
        keys = [ref.key for ref in refs if ref.client is client]
    except AttributeError:
        keys = []
    if len(keys) == len(refs):
        return keys, []
    for ref in refs:
        if type(ref) is not ObjectRef or ref.client is not client:
            _refuse_member(ref, function)
    keys = [ref.key if type(ref) is ObjectRef else ref for ref in refs]
    return keys, [ref for ref in refs if type(ref) is not ObjectRef]


def _split_ready(
    client: Runtime, refs: list[Any], num_returns: int
) -> tuple[list[Any], list[Any]] | None:
    """Return what zray.wait() does of a few refs where enough are ready; None: they are not.

    Who keeps some tasks under way waits for each of them, and finds every other one here. A
    look at what else may be given takes four times as long. The list is used up.
    """
    try:
        keys = [ref.key for ref in refs if ref.client is client]
    except AttributeError:
        return None  # There is a generator, or what is no ref.
    results, positions = client.results, list[int]()
    for position, key in enumerate(keys):
        if key in results and results[key][0] != ELSEWHERE:
            positions.append(position)
            if len(positions) == num_returns:
                break
    if len(positions) < num_returns or len(set(keys)) < len(refs):
        return None
    ready = [refs[position] for position in positions]
    for position in reversed(positions):
        del refs[position]
    return ready, refs


def cancel(
    ref: ObjectRef[Any] | ObjectRefGenerator[Any] | RefSequence[Any],
    *,
    force: bool = False,
    recursive: bool = True,
) -> None:
    """Ask for the end of a task or actor call; getting its ref raises TaskCancelledError.

    A task that has not begun never does; one that runs gets KeyboardInterrupt (a call of an
    async actor: asyncio.CancelledError). One that has ended keeps its value. Cancelled tasks are
    not retried. Whoever was given the ref may cancel, and does not hear whether it was too late.

    Args:
        ref: what .remote() or .map() returned.
        force: end the worker process that runs it, for code that does not stop otherwise.
        recursive: cancel also the tasks that it has submitted.

    Raises:
        ValueError: force=True of an actor call: zray.kill() ends the actor.
    """
    _check_bool("force", force)
    _check_bool("recursive", recursive)
    if isinstance(ref, RefSequence):
        for each in ref:
            cancel(each, force=force, recursive=recursive)
        return
    single = ref.completed() if isinstance(ref, ObjectRefGenerator) else ref
    if not isinstance(single, ObjectRef):
        raise TypeError(
            f"zray.cancel() takes an ObjectRef, not {ref!r}: use zray.kill() for actors"
        )
    client = cast("Runtime", single.client)  # A ref knows less of it.
    client.connection.check_usable()
    stop = partial(client.tasks.cancel, single, force=force, recursive=recursive)
    if client.lock._is_owned() and client.connection.is_reentered():
        client.deferred.add(stop, returns=0)
    else:
        stop()


def kill(actor: ActorHandle, *, no_restart: bool = True) -> None:
    """End an actor at once; calls that have not finished fail with ActorDiedError.

    When it returns the actor is dead for all, and its name is free. With no_restart=False only its
    present life ends, if max_restarts leaves it another one.
    """
    from zray.actor import ActorHandle as Handle

    if not isinstance(actor, Handle):
        raise errors.OptionTypeError(
            f"zray.kill() takes an actor handle, not {actor!r}: use zray.cancel() for tasks",
            option="actor",
        )
    _check_bool("no_restart", no_restart)
    actor._runtime.connection.check_usable()
    current = actor._runtime

    def end() -> None:
        current.actors.kill(actor._actor_id, actor._class_name, no_restart=no_restart)

    if current.deferred.must_defer():
        current.deferred.add(end, returns=0)
    else:
        end()


def get_actor(name: str, namespace: str | None = None) -> ActorHandle:
    """Return a handle of the living actor of that name.

    Args:
        name: its own.
        namespace: where to look; None: in the session's.

    Raises:
        ActorNotFoundError: (a ValueError) there is none.
        ValueError: the name is empty.
        TypeError: the namespace is no string.
    """
    from zray.actor import named_handle

    given: Any = name
    if not isinstance(given, str) or not given:
        raise ValueError(f"name={name!r}: get_actor() takes a name that is not empty")
    given = namespace
    if not isinstance(given, str | None):
        raise TypeError(f"namespace={namespace!r}: get_actor() takes a string")
    found = named_handle(name, namespace)
    if found is None:
        where = runtime().job.namespace if namespace is None else namespace
        question = {"name": name, "namespace": where}
        why = runtime().rpc.request(messages.INSPECT, "missing_actor", question)
        raise errors.ActorNotFoundError(
            f"Failed to look up actor with name {name!r} in namespace {where!r}: {why}",
            name=name,
            namespace=where,
        )
    return found


# The functions of zray/_global_state.py too: stored code, of whatever release, may name them here.
__all__ = [
    "cancel",
    "check_refs",
    "get",
    "get_actor",
    "init",
    "is_initialized",
    "kill",
    "put",
    "shutdown",
    "wait",
]
