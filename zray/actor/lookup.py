"""Makes the order in which a program creates its durable actors irrelevant to get_actor().

A resumed actor repeats its interrupted calls, fires its timers and sends its stored calls at once.
No caller could try that work again later, so its lookup of a missing name waits if there is
evidence that the actor will come back:

- An earlier attempt of the call has found it.
- The cluster has its state, or the caller's directory, or one that is linked with that. A process
  links all directories in which it creates or finds actors (zray/journal/durable_hints.py).

A stored state is no proof: the actor may be optional, or the program may itself be waiting for the
caller. Such a wait therefore has a timeout, and a process that has reached it begins no other.

A method may create the actor itself if the lookup fails. Such a name is recorded as created
*on demand*, and no lookup waits for it.
"""

import logging
from collections.abc import Callable
from hashlib import blake2b
from math import inf
from typing import TYPE_CHECKING, Any, cast

from zray.client import global_state
from zray.client.hooks import Attempt, Library
from zray.client.kv_table import Table
from zray.client.resolver import POLL_MAX_S, POLL_MIN_S, WARN_AFTER_S, warn_of_wait
from zray.journal import durable_directory, durable_hints
from zray.protocol import knobs, messages
from zray.protocol.specs import DurableSpec, is_anonymous

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_ON_DEMAND_TABLE = "zray.durable.on-demand"
_NOT_DURABLE_S = knobs.tunes(10.0)
"""The time for which a repeat waits for an actor without a stored state, as a stored group does."""
_DOUBTFUL_S = knobs.tunes(30.0)
"""The same for an actor that a program has killed, or that no earlier attempt has found."""
_NAMES_MAX = knobs.tunes(4096)
"""The number of names whose last lookup a session remembers."""


class _Lookups(Library):
    """One session's linked directories, and its cache of lookup results."""

    def __init__(self) -> None:
        self.first: DurableSpec | None = None
        self.tokens: set[str] = set()
        """The directories that it has linked: each with the first, as in a star."""
        self.was_running: dict[str, bool] = {}
        """By label, True for an actor that it has found, and False for one without a state."""
        self.has_timed_out = False

    def remember(self, label: str, *, is_running: bool) -> None:
        if len(self.was_running) >= _NAMES_MAX and label not in self.was_running:
            self.was_running.clear()
        self.was_running[label] = is_running


def _lookups_of(runtime: CoreWorker) -> _Lookups:
    return cast("_Lookups", runtime.libraries.setdefault("lookups", _Lookups()))


def _own_directory() -> DurableSpec | None:
    execution = global_state.execution()
    spec = execution.info.spec.durable if execution else None
    return spec if spec and spec.directory else None


def _label(name: str, namespace: str | None) -> str:
    return f"the actor {name!r} in {namespace!r}"


def _table_key(name: str) -> bytes:
    return blake2b(ascii(name).encode(), digest_size=16).digest()


def _warn_of_lost_hint(error: OSError) -> None:
    logging.getLogger("zray").warning(
        "zray: a hint was not stored (%s), so after a restart get_actor() may not know which"
        " actors to wait for. Free or repair the disk",
        error,
    )


# -- Evidence ------------------------------------------------------------------------------------


def link_directory(runtime: CoreWorker, spec: DurableSpec) -> None:
    """Link the directory of an actor with the others that this process uses."""
    known = _lookups_of(runtime)
    if not spec.directory or spec.token in known.tokens or not durable_directory.is_visible(spec):
        return
    first = _own_directory() or known.first
    if first is None or not durable_directory.is_visible(first):
        first = known.first = spec
    try:
        if first.token != spec.token:
            durable_hints.link(first, spec)
    except OSError as error:
        _warn_of_lost_hint(error)
    known.tokens.add(spec.token)


def before_creation(runtime: CoreWorker, attempt: Attempt, name: str, space: str | None) -> None:
    """Record a name as created on demand if the running call has failed to find it."""
    name = name.removesuffix("/0")  # The first shard stands for its KeyedActors.
    spaces = None, space, runtime.job.namespace
    if not any(attempt.noted(_label(name, each)) is False for each in spaces):
        return
    if (own := _own_directory()) is None:
        Table(runtime, _ON_DEMAND_TABLE).put(_table_key(name), b"")
        return
    try:
        durable_hints.add(own.directory, durable_hints.ON_DEMAND, name)
    except OSError as error:
        _warn_of_lost_hint(error)


def _is_on_demand(runtime: CoreWorker, name: str) -> bool:
    if (own := _own_directory()) is None:
        return Table(runtime, _ON_DEMAND_TABLE).get(_table_key(name)) is not None
    return durable_hints.has(own.directory, durable_hints.ON_DEMAND, name)


def _find_state(runtime: CoreWorker, name: str, namespace: str | None) -> DurableSpec | None:
    """Return the spec of a stored actor, or of the first member or shard that has this name."""
    space = runtime.job.namespace if namespace is None else namespace
    names, own = (name, f"{name}/0"), _own_directory()
    for each in durable_hints.linked(own) if own else ():
        for stored in names:
            spec = DurableSpec(each.location, space, stored, each.token)
            if found := durable_directory.find_state(spec):
                return found
    in_cluster = [DurableSpec("", space, each, "") for each in names]
    if namespace is None and is_anonymous(space):  # find_keyed() looks there too.
        in_cluster.append(DurableSpec("", "default", f"{name}/0", ""))
    return next((each for each in in_cluster if _has_state(runtime, each)), None)


def _has_state(runtime: CoreWorker, spec: DurableSpec) -> bool:
    if spec.directory:
        return not durable_directory.is_deleted(spec)
    return runtime.actors.resolver.is_in_catalog(spec.address)


# -- The lookup ----------------------------------------------------------------------------------


def find_for_call(
    runtime: CoreWorker, attempt: Attempt, name: str, namespace: str | None, find: Callable[[], Any]
) -> Any:
    """Return find() for a call of a journaled actor, after a wait if the actor will come back."""
    label = _label(name, namespace)
    # If this attempt has asked before, the actor has not just been late.
    if (found := find()) is None and attempt.is_stored and attempt.noted(label) is None:
        earlier = attempt.noted_earlier(label)
        if earlier is None:
            found = _await_stored(runtime, name, namespace, find)
        elif earlier and not _is_on_demand(runtime, name):
            spec = (
                _find_state(runtime, name, namespace) if earlier is True else DurableSpec(*earlier)
            )
            found = _wait(runtime, name, spec, _limit_s(runtime, spec, namespace), find)
    spec = None if found is None else found._durable_spec()
    attempt.note(label, found is not None if spec is None else [*spec])
    if spec is not None:
        _lookups_of(runtime).remember(label, is_running=True)
        link_directory(runtime, spec)
    return found


def _await_stored(
    runtime: CoreWorker, name: str, namespace: str | None, find: Callable[[], Any]
) -> Any:
    """Wait for an actor that no earlier attempt has looked up, if it has a stored state."""
    known, label = _lookups_of(runtime), _label(name, namespace)
    was_running = known.was_running.get(label)
    if known.has_timed_out or was_running is False or _is_on_demand(runtime, name):
        return None
    if (spec := _find_state(runtime, name, namespace)) is None:
        known.remember(label, is_running=False)  # The search reads every linked directory.
        return None
    if was_running and _was_killed(runtime, spec, namespace):
        return None
    return _wait(runtime, name, spec, _DOUBTFUL_S, find)


def _limit_s(runtime: CoreWorker, spec: DurableSpec | None, namespace: str | None) -> float:
    if spec is None:
        return _NOT_DURABLE_S
    return _DOUBTFUL_S if _was_killed(runtime, spec, namespace) else inf


def _was_killed(runtime: CoreWorker, spec: DurableSpec, namespace: str | None) -> bool:
    query = {"name": spec.name, "namespace": namespace or runtime.job.namespace}
    return bool(runtime.rpc.request(messages.Inspect("was_killed", query)))


def _wait(
    runtime: CoreWorker,
    name: str,
    spec: DurableSpec | None,
    limit_s: float,
    find: Callable[[], Any],
) -> Any:
    """Poll until the actor runs. Return None if it never will, or if the call is cancelled."""
    # The clock of a journaled call would record each reading, and repeat those of other attempts.
    waited_s, warn_at, pause_s = 0.0, WARN_AFTER_S, POLL_MIN_S
    execution = global_state.execution()
    while waited_s < limit_s and (spec is None or _has_state(runtime, spec)):
        if execution is not None and execution.is_cancelled:
            break
        if spec and waited_s > warn_at:
            warn_at = inf
            warn_of_wait(name, is_durable=True)
        runtime.receiver.pause(pause_s)
        if (found := find()) is not None:
            return found
        waited_s, pause_s = waited_s + pause_s, min(2 * pause_s, POLL_MAX_S)
    if spec is not None and waited_s >= limit_s:
        _lookups_of(runtime).has_timed_out = True
    return None
