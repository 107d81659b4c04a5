"""A process's cache of the views of groups, and the choice of members from a view.

A view holds the members' handles but not the coordinator's. It is dropped as soon as it is
outdated, even in an idle process, because it would keep removed members alive.
"""

import itertools
import logging
import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, cast

from zray import errors
from zray.actor.handle import ActorHandle, named_handle, restore_packed
from zray.client.hooks import Library
from zray.groups.fan_out import Poller, observe, unmetered
from zray.protocol import knobs
from zray.protocol.addresses import DURABLE, Address
from zray.protocol.end_reasons import ANY_END
from zray.protocol.limits import RELEASE_DELAY_S
from zray.protocol.purposes import Purpose
from zray.protocol.specs import GROUP_CLASS_PREFIX, is_anonymous
from zray.refs import ObjectRef
from zray.serialization import bindings, earlier_run
from zray.session.routes import RESTARTING

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

    from .coordinator import View

Choice = Callable[["View"], Sequence[ActorHandle]]
REVIVER_SUFFIX = "/reviver"
_log = logging.getLogger("zray")
_WAIT_S = 60.0
"""An embedding loop refuses a wait without a timeout, so a request waits in steps of this time."""
_NOTICE_S = 1.0
_LOOKUPS_MAX = knobs.raises(100)
"""The number of times, 0.1 s apart, that a stored handle of a group looks for a new group with its
name. Its call then raises ActorDiedError."""
_LOOKUP_PAUSE_S = 0.1
_turns = itertools.count(os.getpid())
"""Breaks ties in turn. Processes start at different members."""


class ViewCache(Library):
    """The views that one session has fetched, by the id of the coordinator."""

    def __init__(self, runtime: CoreWorker) -> None:
        self.views: dict[bytes, View] = {}
        self.poller = Poller(runtime)
        self._runtime = runtime
        self._read_at = 0.0

    @staticmethod
    def of(runtime: CoreWorker) -> ViewCache:
        cache = runtime.libraries.get("groups")
        return cast(
            "ViewCache", cache or runtime.libraries.setdefault("groups", ViewCache(runtime))
        )

    def tick(self, now: float) -> None:
        runtime = self._runtime
        if self.views and now - self._read_at >= RELEASE_DELAY_S / 2:
            self._read_at = now
            if runtime.hooks.reader_loop is None:
                runtime.receiver.read_pending()  # No other thread of an idle process reads.
            for coordinator, view in self.views.copy().items():
                if view.outdated.key in runtime.results:
                    self.views.pop(coordinator, None)


class Membership:
    """The members of one group, as this process sees them. This object keeps the group alive.

    Args:
        methods: the names of the members' methods.
    """

    def __init__(self, coordinator: ActorHandle, name: str | None, methods: Sequence[str]) -> None:
        self.name, self.methods = name, methods
        self._is_durable = False
        """Whether the members are durable, which makes the name the address of the group."""
        self.member_fields: tuple[Any, ...] = ()
        """The fields of the members' DurableSpec, with an empty name, or () if they have none."""
        self._attach(coordinator)
        self._is_stored = name is not None and (
            earlier_run.is_loading() or bool(bindings.load.kind)
        )
        """Whether the group comes from a stored value, and so stands for the holder of its name."""

    def _attach(self, coordinator: ActorHandle) -> None:
        self.coordinator, self.runtime = coordinator, coordinator._runtime
        self._id = coordinator._actor_id
        self._cache = ViewCache.of(self.runtime)

    def __reduce__(self) -> tuple[Any, ...]:
        return (
            Membership,
            (self.coordinator, self.name, self.methods),
            {"_is_durable": self._is_durable, "member_fields": self.member_fields},
        )

    def describe(self, member: ActorHandle) -> None:
        """Take the properties of the group from one of its members."""
        self.methods, spec = tuple(member._specs), member._route.durable
        self.member_fields = () if spec is None else tuple(spec._replace(name=""))
        self._is_durable = self.name is not None and spec is not None

    def current_coordinator(self) -> ActorHandle:
        """Return the coordinator, after a lookup if that of a durable group has ended."""
        if self._is_durable:
            self._cache.poller.poll()
            if self.coordinator._route.end_reason is not None:
                self._look_up(1)
            self.coordinator._route.returns_after = ANY_END
        return self.coordinator

    def view(self) -> View:
        """Return the cached view, or fetch one if that is outdated."""
        if self.runtime.connection.closed:  # An embedding program may have reconnected.
            self._attach(self.coordinator._renewed())
            self.runtime.connection.check_usable()
        self._cache.poller.poll()
        view = self._cache.views.get(self._id)
        if view is None or view.outdated.key in self.runtime.results:
            return self.fetch([])
        return view

    def fetch(self, dead: list[bytes]) -> View:
        """Ask the coordinator for the current members, and cache its reply.

        Args:
            dead: the ids of members that have died. The coordinator first waits briefly for their
                replacements.
        """
        runtime = self.runtime
        view = self._request_view(dead)
        self.describe(view.members[-1])  # An upgrade reaches that member last.
        if self.coordinator._route.successor is not None:  # A later coordinator has answered.
            self._attach(self.coordinator._renewed())
        for member in view.members:
            route = member._route
            # A pickled handle does not know that its id is current.
            if route.durable or (route.may_be_outdated and route.actor != member._ref.id):
                with runtime.lock:
                    runtime.session.actors.bind(route, member._ref.id)
        with runtime.lock:  # The ref's error is a signal, which must not be printed.
            runtime.session.references.unhandled_errors.ignore(view.outdated.key)
        runtime.waiter.locate([view.outdated.key], Purpose.GET)
        runtime.sender.flush()
        # A new route to a dead actor looks alive until the node has replied.
        routes = [view.members[index]._route for index in view.dead]
        runtime.receiver.wait_until(lambda: all(each.end_reason for each in routes), _NOTICE_S)
        self._cache.views[self._id] = view
        return view

    def forget(self) -> None:
        self._cache.views.pop(self._id, None)

    def request(self, method: str, *args: Any) -> Any:
        try:
            return call(self.coordinator, method, *args)
        except errors.ActorDiedError:
            route = self.coordinator._route
            # A resumed actor's timer may fire before its program has created the group again.
            is_early = self._is_stored and (route.successor is not None or route.name is None)
            attempts = _LOOKUPS_MAX if is_early else 1
            has_address = self._is_stored or self._is_durable
            if not (has_address and self._look_up(attempts)):
                raise
        return call(self.coordinator, method, *args)

    def _request_view(self, dead: list[bytes]) -> View:
        """Ask for the members. A journaled caller waits while the group awaits its revival."""
        has_warned = False
        while True:
            try:
                return cast("View", self.request("view", dead))
            except (errors.ActorDiedError, errors.ActorUnavailableError) as error:
                if self.runtime.hooks.recorder is None or not self._has_reviver():
                    raise
                if not has_warned:
                    has_warned = True
                    _log.warning("zray: a call waits for group %r: %s", self.name, error)
            self.runtime.receiver.pause(_NOTICE_S)

    def _has_reviver(self) -> bool:
        """Return whether the group has durable=True, and no program has killed it."""
        if not self._is_durable or (name := self.coordinator._route.name) is None:
            return False
        reviver = Address(name[0], name[1] + REVIVER_SUFFIX, "", DURABLE)
        return self.runtime.actors.resolver.is_in_catalog(reviver)

    def _look_up(self, attempts: int) -> bool:
        """Attach to the group that has this name now, and return whether there is one."""
        route, receiver = self.coordinator._route, self.runtime.receiver
        namespace, name = route.name or (None, self.name or "")  # Release 0.2 stored no namespace.
        # A key loads its state after the resume, and cannot tell the namespace of an earlier run.
        may_be_outdated = self._is_stored and self._is_durable and is_anonymous(namespace or "")
        for _attempt in range(attempts):
            found = named_handle(name, namespace)
            if found is None and may_be_outdated:
                found = named_handle(name, None)
            if found is not None and found._class_name.startswith(GROUP_CLASS_PREFIX):
                self._attach(found)
                return True
            receiver.pause(_LOOKUP_PAUSE_S)
        knobs.reached("_LOOKUPS_MAX")
        return False

    def has_method(self, name: str) -> bool:
        """Return whether the members have a method. A stored group may know an older class."""
        if name not in self.methods and self._is_stored and name[:1] != "_":
            self.runtime.hooks.on_unreplayable()
            self.fetch([])
        return name in self.methods

    def choose(self, choice: Choice) -> Sequence[ActorHandle]:
        """Return members of the current view. A replay of the calling actor gets the same ones."""
        if self.runtime.hooks.recorder is None:
            return self._choose(choice)
        return observe(self.runtime, "members", lambda: self._choose(choice), _to_data, _from_data)

    def _choose(self, choice: Choice) -> Sequence[ActorHandle]:
        chosen = choice(self.view())
        for member in chosen:
            if member._route.end_reason is not None:
                dead = [each._ref.id for each in chosen if each._route.end_reason is not None]
                return choice(self.fetch(dead))
        return chosen


def call(actor: ActorHandle, method: str, *args: Any) -> Any:
    """Call one of a group's own actors and wait. The call is retried if that actor restarts."""
    runtime = actor._runtime
    runtime.connection.refuse_reentry()
    number = unmetered(runtime.actors.call, actor._route, method, 1, args, {}, -1, actor._ref)
    ref: ObjectRef[Any] = ObjectRef(runtime, number)
    while True:
        try:
            return runtime.getter.get_one(ref, _WAIT_S)
        except errors.GetTimeoutError:
            continue
        except errors.TaskError as error:
            if isinstance(error.cause, errors.ZrayError):
                raise error.cause from None
            raise


def _to_data(members: Sequence[ActorHandle]) -> list[Any]:
    return [member._reduce()[1] for member in members]


def _from_data(described: list[Any]) -> Sequence[ActorHandle]:
    return [restore_packed(*fields) for fields in described]


def all_members(view: View) -> Sequence[ActorHandle]:
    return view.members


def least_busy(view: View) -> Sequence[ActorHandle]:
    """Choose the member with the fewest unanswered calls from this process.

    A member that is starting is chosen only if none is ready, and a dead one only if all are dead.
    """
    members, starting = view.members, view.starting
    first = next(_turns) % len(members)
    best, best_rank = members[first], (True, True, float("inf"))
    for index in range(first - len(members), first):
        route = members[index]._route
        is_starting = route.state == RESTARTING or index % len(members) in starting
        rank = (route.end_reason is not None, is_starting, len(route.pending))
        if rank < best_rank:
            best, best_rank = members[index], rank
            if not any(rank):
                break
    return (best,)
