"""The core API: get(), put(), wait(), cancel(), kill(), get_actor() and upgrade()."""

import sys
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.actor import ActorHandle
from zray.client.global_state import init, is_initialized, runtime, runtime_if_ready, shutdown
from zray.options.timeout import seconds
from zray.protocol import knobs, messages
from zray.protocol.limits import UPGRADE_DRAIN_S
from zray.protocol.outcome import REMOTE
from zray.protocol.specs import GROUP_CLASS_PREFIX
from zray.refs import ObjectRef, ObjectRefGenerator, RefSequence
from zray.serialization.blob import EncodedSnapshot

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_FAST_WAIT_REFS_MAX = knobs.tunes(64, tiny=1)
"""The maximum number of refs for the fast path of wait()."""


def get(refs: Any, *, timeout: float | None = None, writable: bool = False) -> Any:
    """Wait for an ObjectRef and return its value. For a list of refs, return a list of values.

    Args:
        refs: an ObjectRef, a list or tuple of them, or the result of ``f.map()``.
        timeout: the maximum time to wait, in seconds. None waits forever.
        writable: if true, copy all arrays immediately, including those that were read-only when
            they were sent. By default arrays are copy-on-write: only the pages that you write to
            are copied.

    Raises:
        TaskError: a task raised an exception. The error is also an instance of that exception's
            type. With several refs, the first failure is raised without waiting for the others.
        GetTimeoutError: the timeout expired.
        ClusterError: a task was cancelled, or a worker, actor or object was lost.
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
                _reject_item(ref, "get")
        return refs[0].client.getter.get_many(refs, timeout, writable=writable)
    if isinstance(refs, ObjectRefGenerator):
        return refs  # As in Ray, because its items are refs.
    message = f"zray.get() takes an ObjectRef or a list of them, not {refs!r}"
    raise errors.OptionTypeError(message, option="refs")  # Also a ValueError, which Ray raises.


def _check_bool(name: str, value: Any) -> None:
    if not isinstance(value, bool):
        raise TypeError(f"{name}={value!r}: it must be True or False")


def _reject_item(ref: Any, function: str) -> None:
    """Raise for a list item that is not a ref or that belongs to a closed session."""
    if isinstance(ref, ObjectRefGenerator) and function == "wait":
        ref._client.connection.check_usable()
    elif isinstance(ref, ObjectRef):
        ref.client.connection.check_usable()
    else:
        message = f"zray.{function}() takes ObjectRefs, and the list holds {ref!r}"
        raise errors.OptionTypeError(message, option="refs")


def put(value: Any) -> Any:
    """Store a value in the object store and return its ObjectRef.

    The stored value is immutable: later changes to ``value`` do not affect it.
    """
    current = runtime()
    if isinstance(value, ObjectRef):
        raise TypeError("zray.put() of an ObjectRef would be a ref to a ref: pass the ref itself")
    try:
        if not (current.lock._is_owned() and current.connection.is_reentered()):
            recorder = current.hooks.recorder
            if recorder is not None and recorder.is_recording():
                return recorder.put(sys._getframe(1).f_code.co_name, partial(put, value), value)
            ref: ObjectRef[Any] = current.objects.put(value, partial(ObjectRef, current))
            if current.hooks.on_put is not None and type(ref.key) is int:
                current.hooks.on_put(ref.key)
            return ref
    except errors.ReentrantWaitError:
        pass  # A signal handler needs store memory, but has interrupted a request of its thread.
    snapshot = EncodedSnapshot(value)
    snapshot.encoded()  # The caller gets the error if the value cannot be pickled.
    return current.deferred.add(partial(put, snapshot))


def wait(
    refs: Sequence[Any],
    *,
    num_returns: int = 1,
    timeout: float | None = None,
    fetch_local: bool = True,
) -> tuple[list[Any], list[Any]]:
    """Wait until ``num_returns`` of the refs are ready, or until the timeout expires.

    Args:
        refs: distinct ObjectRefs or ObjectRefGenerators. A generator is ready when it has an item.
        num_returns: the number of refs to wait for. It is ignored if ``refs`` is empty.
        timeout: the maximum time to wait, in seconds. None waits forever, and 0 returns
            immediately.
        fetch_local: if true, values are fetched to this node, and a ref is ready when its value has
            arrived. If false, a ref is ready when its value exists on any node.

    Returns:
        Two lists in the order of ``refs``: at most ``num_returns`` ready refs, and all the others.
    """
    if isinstance(refs, (ObjectRef, ObjectRefGenerator)):
        raise TypeError("zray.wait() takes a list of refs, not a single one")
    timeout = seconds(timeout)
    _check_bool("fetch_local", fetch_local)
    ref_list = list(refs)
    if isinstance(num_returns, bool) or not isinstance(num_returns, int):
        raise TypeError(f"num_returns={num_returns!r}: it must be an int")
    if not ref_list:
        return [], []
    if not 1 <= num_returns <= len(ref_list):
        raise ValueError(
            f"num_returns={num_returns} of {len(ref_list)} refs: it must be at least 1 and at"
            " most the number of refs"
        )
    current = runtime_if_ready()
    recorder = None if current is None else current.hooks.recorder
    if recorder is not None and recorder.is_recording():
        if all(type(ref) is ObjectRef for ref in ref_list):
            options: Any = {
                "num_returns": num_returns,
                "timeout": timeout,
                "fetch_local": fetch_local,
            }
            ready, others = recorder.wait(ref_list, partial(wait, ref_list, **options))
            return ready, others
        runtime().hooks.on_unreplayable()
    is_short = len(ref_list) <= _FAST_WAIT_REFS_MAX and fetch_local
    result = None
    if is_short and current is not None and current.connection.node_died is None:
        result = _split_ready(current, ref_list, num_returns)
    if result is None:
        from zray.client.wait import split  # A program that never blocks in wait() skips this.

        keys, streams = check_refs(ref_list, "wait")
        result = split(runtime(), ref_list, keys, streams, num_returns, timeout, fetch=fetch_local)
    if current is not None and current.hooks.on_read is not None:
        current.hooks.on_read(())
    return result


def check_refs(refs: list[Any], function: str) -> tuple[list[Any], list[Any]]:
    """Validate refs, and return their keys and the generators among them.

    A generator is its own key. Only ``wait`` accepts generators.
    """
    client = runtime_if_ready()
    try:
        # Make a single pass: a program that waits for n refs one by one gets here n times.
        keys = [ref.key for ref in refs if ref.client is client]
    except AttributeError:
        keys = []
    if len(keys) == len(refs):
        return keys, []
    for ref in refs:
        if type(ref) is not ObjectRef or ref.client is not client:
            _reject_item(ref, function)
    keys = [ref.key if type(ref) is ObjectRef else ref for ref in refs]
    return keys, [ref for ref in refs if type(ref) is not ObjectRef]


def _split_ready(
    client: CoreWorker, refs: list[Any], num_returns: int
) -> tuple[list[Any], list[Any]] | None:
    """Return the result of wait() if enough refs are already ready, and None otherwise.

    A program that keeps a few tasks in flight takes this fast path in about every second wait().
    The general path takes four times as long. On success, `refs` is modified and returned.
    """
    try:
        keys = [ref.key for ref in refs if ref.client is client]
    except AttributeError:
        return None  # The list contains a generator or an invalid item.
    results, positions = client.results, list[int]()
    for position, key in enumerate(keys):
        if key in results and results[key][0] != REMOTE:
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
    """Cancel a task or an actor call. Getting its result then raises TaskCancelledError.

    A task that has not started when the cancellation reaches it never runs. A running task gets
    KeyboardInterrupt, and a call of an async actor gets asyncio.CancelledError. A finished task
    keeps its result. Cancelled tasks are not retried. Any process that holds the ref can cancel the
    task, and the call does not report whether it came too late.

    Args:
        ref: the result of ``.remote()`` or ``.map()``.
        force: if true, kill the worker process. Use this for code that ignores the interrupt.
        recursive: if true, also cancel the tasks that this task has submitted.

    Raises:
        ValueError: force=True was passed for an actor call. Use zray.kill() instead.
    """
    _check_bool("force", force)
    _check_bool("recursive", recursive)
    if isinstance(ref, RefSequence):
        for item in ref:
            cancel(item, force=force, recursive=recursive)
        return
    single = ref.completed() if isinstance(ref, ObjectRefGenerator) else ref
    if not isinstance(single, ObjectRef):
        raise TypeError(
            f"zray.cancel() takes an ObjectRef, not {ref!r}: use zray.kill() for actors"
        )
    client = single.client
    client.connection.check_usable()
    if client.hooks.turns is not None:
        client.hooks.turns.before_effect("cancel a task, a call or a timer")
    stop = partial(client.tasks.cancel, single, force=force, recursive=recursive)
    if client.lock._is_owned() and client.connection.is_reentered():
        client.deferred.add(stop, returns=0)
    else:
        stop()


def kill(actor: ActorHandle, *, no_restart: bool = True, delete_state: bool = False) -> None:
    """Kill an actor immediately. Its unfinished calls fail with ActorDiedError.

    When this function returns, the actor is dead for all callers and its name is free. A key of
    KeyedActors only ends its activation: its next call finds its state, unless that is deleted.

    Args:
        actor: a handle to the actor, an ActorGroup or KeyedActors.
        no_restart: if false, only the current process is killed, and the actor restarts if
            max_restarts allows it.
        delete_state: if true, also delete the files of a durable actor, which may be dead already.
            Otherwise they stay, and creating the actor again resumes it.
    """
    from zray.actor.kill import kill_actor

    _check_bool("no_restart", no_restart)
    _check_bool("delete_state", delete_state)
    if (kill_group := getattr(type(actor), "_kill_group", None)) is not None:
        kill_group(actor, kill, no_restart, delete_state)
        return
    if not isinstance(actor, ActorHandle):
        raise errors.OptionTypeError(
            f"zray.kill() takes an actor handle, not {actor!r}: use zray.cancel() for tasks",
            option="actor",
        )
    if delete_state and not (no_restart and (actor._route.durable or actor._key)):
        raise errors.OptionError(
            "delete_state=True is for a durable actor that does not restart", option="delete_state"
        )
    kill_actor(actor, no_restart=no_restart, delete_state=delete_state)


def get_actor(name: str, namespace: str | None = None) -> Any:
    """Return a handle to a named actor, or the ActorGroup or KeyedActors with this name.

    In a journaled actor, a repeat, a timer or a stored call waits for a durable actor that its
    program has not created again yet.

    Args:
        name: the name that the actor was created with.
        namespace: the namespace to search. The default is that of the current job.

    Raises:
        ActorNotFoundError: no live actor has this name. It is also a ValueError.
        ValueError: the name is empty.
        TypeError: the namespace is not a string.
    """
    unchecked: Any = name
    if not isinstance(unchecked, str) or not unchecked:
        raise ValueError(f"name={name!r}: get_actor() takes a name that is not empty")
    unchecked = namespace
    if not isinstance(unchecked, str | None):
        raise TypeError(f"namespace={namespace!r}: get_actor() takes a string")
    find, recorder = partial(_find_actor, name, namespace, {}), runtime().hooks.recorder
    if recorder is not None and (attempt := recorder.attempt()) is not None:
        from zray.actor.lookup import find_for_call

        find = partial(find_for_call, runtime(), attempt, name, namespace, find)
    if (found := find()) is None:
        searched = runtime().job.namespace if namespace is None else namespace
        query = {"name": name, "namespace": searched}
        reason = runtime().rpc.request(messages.Inspect("missing_actor", query))
        raise errors.ActorNotFoundError(
            f"Failed to look up actor with name {name!r} in namespace {searched!r}: {reason}",
            name=name,
            namespace=searched,
        )
    return found


def _find_actor(name: str, namespace: str | None, shard_counts: dict[bytes, int]) -> Any:
    from zray.actor import named_handle

    if (handle := named_handle(name, namespace)) is None:
        from zray.keyed_actors import find_keyed

        return find_keyed(name, namespace, shard_counts)
    if handle._class_name.startswith(GROUP_CLASS_PREFIX):
        from zray.groups.group import group_of

        return group_of(handle, name)
    return handle


def upgrade(
    actor: Any, cls: Any, *, drain_timeout: float = UPGRADE_DRAIN_S, cancel_tasks: bool = False
) -> None:
    """Move a running actor, a group or KeyedActors to a new class, and wait for that.

    The actor first runs the calls that this process has already sent. Its state is then pickled,
    and a fresh process unpickles it as an instance of `cls`, whose __setstate__ can migrate it. Its
    queued calls, its options and all handles stay valid. This handle and later ones have the new
    methods. A group also gives the new class to the members that it creates later.

    An async or threaded actor finishes its running calls, while later calls wait. The running
    class's __zray_stop__ then ends its background tasks and threads, and the new class starts them
    again. Without that hook, the upgrade fails if such work is left.

    Args:
        drain_timeout: the upgrade of an async or threaded actor fails if none of its running calls
            finishes for this many seconds. KeyedActors run such calls again with the new class, or
            wait three times as long for one that has called a journaled actor or begun a step. It
            is also the time limit of __zray_stop__.
        cancel_tasks: cancel the background work even if the running class has no __zray_stop__, or
            that hook fails. What the work holds may be lost.

    Raises:
        UpgradeError: the upgrade has failed, and the actor goes on with its old class.
    """
    from zray.actor.upgrade import upgrade_actor

    upgrade_actor(actor, cls, drain_timeout, cancel_tasks)


# init(), is_initialized() and shutdown() are listed because stored pickles may name them here.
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
    "upgrade",
    "wait",
]
