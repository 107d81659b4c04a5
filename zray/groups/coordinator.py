"""The actor that creates, replaces and retires the members of a group.

The coordinator has no journal, so that it can restart on any node. Its next incarnation reads the
size and the last upgrade from the GCS, and adopts the surviving members by their names. The node
keeps the references of the dead incarnation until then.
"""

import asyncio
import contextlib
import contextvars
import logging
import pickle
import random
import time
from collections.abc import Coroutine
from typing import Any, NamedTuple

from msgspec.structs import replace

from zray import errors
from zray.actor import ActorClass, ActorHandle, named_handle
from zray.actor.upgrade import apply_upgrade
from zray.client import global_state
from zray.client.core_worker import CoreWorker
from zray.client.kv_table import Table
from zray.groups.views import REVIVER_SUFFIX, call
from zray.protocol import knobs
from zray.protocol.codec import convert
from zray.protocol.packing import packb, unpackb
from zray.protocol.specs import CodeChange, Lifecycle, UpgradeSpec
from zray.refs import ObjectRef, restore
from zray.supervision import watch

_SIZES_TABLE = "zray-groups"
_log = logging.getLogger("zray")
_BACKOFF_MIN_S = 0.1
_BACKOFF_MAX_S = knobs.tunes(30.0)
"""The shortest and the longest delay before a member is replaced."""
_STABLE_S = 10.0
"""A member that has run for this long resets the backoff of its position."""
_READY_FAILURES_MAX = knobs.tunes(4)
"""Limits the backoff after a member whose __init__ has succeeded, so that callers can wait."""
_SLOW_START_S = 1.0
"""A new member that is not ready after this time gets no calls from `any` until it is."""
_REPLACEMENT_WAIT_S = 1.0
"""A caller waits for a replacement that is due within this time. Otherwise its call fails."""
_NOTICE_WAIT_S = 5.0
"""The longest wait for the notice of a death that a caller has already seen."""
_INVALIDATION_S = 0.02
"""The time that an invalidation gets to reach other processes before resize() returns."""
_RETIRE_DELAY_S = 2.0
_SWEPT_ROWS_MAX = knobs.tunes(8, tiny=1)
"""The number of other groups' rows that each resize checks for a dead coordinator."""


class GroupUpgrade(NamedTuple):
    """The class that a group was last upgraded to.

    The coordinator never loads it, because its process has the modules of the first class.
    """

    spec: UpgradeSpec
    captured: list[ObjectRef[Any]]
    pickled_class: bytes
    """A node that stops forgets its function table."""


class GroupSpec(NamedTuple):
    """Everything that the coordinator needs to create a member."""

    member_class: ActorClass
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    size: int
    name: str
    namespace: str
    upgrade: GroupUpgrade | None = None
    init_summary: bytes | None = None
    """The summary of the arguments, which member 0 stores. Their unpickled copies may differ."""

    def __reduce__(self) -> tuple[Any, ...]:
        # Release 0.6 lacks the last field.
        return GroupSpec, self[:-1] if self.init_summary is None else tuple(self)


class View(NamedTuple):
    """The members of a group at one moment."""

    members: list[ActorHandle]
    starting: list[int]
    """The positions whose members are not ready for calls yet."""
    dead: list[int]
    """The positions whose members have ended, and are not replaced yet."""
    outdated: ObjectRef[None]
    """Resolves when the members change, or fails when the coordinator dies."""


class _Position:
    """One position of the group, which a series of members occupies."""

    def __init__(self, member: ActorHandle) -> None:
        self.member = member
        self.is_starting = False
        self.replace_at = 0.0
        self.supervisor: asyncio.Task[None] | None = None


def backoff_s(failures: int, jitter: float) -> float:
    """Return the delay of a replacement, given the earlier failures and a number in [0, 1)."""
    if not failures:
        return 0.0
    return min(_BACKOFF_MAX_S, _BACKOFF_MIN_S * 2.0 ** min(failures - 1, 16)) * (1 - jitter / 4)


class CoordinatorClass(ActorClass):
    """The coordinator's actor class, whose references the node keeps across a restart."""

    def _prepare(self) -> CoreWorker:
        runtime = super()._prepare()
        spec = self._actor_spec
        self._actor_spec = replace(spec, class_name=self.__name__, keeps_references=True)
        return runtime

    def __reduce__(self) -> tuple[Any, ...]:
        return CoordinatorClass, super().__reduce__()[1], {"__name__": self.__name__}


class _UpgradedClass(ActorClass):
    """Creates a member with its usual options and the class of an upgrade."""

    def __init__(self, member: ActorClass, upgrade: GroupUpgrade) -> None:
        super().__init__(member._cls, member._options)
        vars(self).update(_upgrade=upgrade, __name__=upgrade.spec.class_name)

    def _prepare(self) -> CoreWorker:
        runtime, (spec, captured, pickled_class) = global_state.runtime(), vars(self)["_upgrade"]
        runtime.functions.put(spec.class_id, pickled_class)
        self._facts.exported = runtime, spec.class_id, captured
        self._facts.has_catalog = True
        super()._prepare()
        self._actor_spec = spec.applied_to(self._actor_spec)
        self._first_lifecycle = Lifecycle(code_change=CodeChange(process_key=spec.request.hex()))
        return runtime


class Coordinator:
    """The supervisor of one group's members."""

    async def __init__(self, spec: GroupSpec) -> None:  # type: ignore[misc]
        execution = global_state.execution()
        assert execution is not None
        self._spec, self._runtime = spec, global_state.runtime()
        self._id: bytes = execution.info.actor_id
        self._sizes = Table(self._runtime, _SIZES_TABLE)
        stored = self._sizes.get(self._id) if execution.info.incarnation else None
        self._size = self._size_max = spec.size
        if stored is not None:
            self._size, self._size_max, _name, _namespace, *upgrades = unpackb(stored)
            for row, captured in upgrades:
                self._remember(convert(row, UpgradeSpec), [*map(restore, captured)])
        self._own_name = execution.info.spec.name or "", spec.namespace
        self._positions: list[_Position] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._resizing, self._changed = asyncio.Lock(), asyncio.Event()
        self._outdated: ObjectRef[None] | None = None
        with contextlib.suppress(errors.ZrayError):  # view() tries again, and reports the error.
            if execution.info.incarnation:
                await asyncio.to_thread(self._warn_of_lost_members)
            await self._grow(self._size)
            await asyncio.to_thread(self._record_size, self._size)
        self._retire(range(self._size, self._size_max))

    def __ray_shutdown__(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._invalidate()
        worker = self._runtime.hooks.worker
        if not (worker and worker.ends_with_node()):  # A failover needs the size and the upgrade.
            self._sizes.delete(self._id)

    async def view(self, dead: list[bytes]) -> View:
        """Return the members, after waiting briefly for the replacements of those in `dead`."""
        if len(self._positions) < self._size:
            async with self._resizing:
                await self._grow(self._size)
                await asyncio.to_thread(self._record_size, self._size)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_NOTICE_WAIT_S):
                while dead and any(self._is_due(each, dead) for each in self._positions):
                    await self._changed.wait()
        if self._outdated is None:
            with self._runtime.lock:
                number = self._runtime.session.tasks.take_numbers()
                self._outdated = ObjectRef(self._runtime, number)
        members = [each.member for each in self._positions]
        starting = [index for index, each in enumerate(self._positions) if each.is_starting]
        ended = [index for index, each in enumerate(members) if each._route.end_reason is not None]
        return View(members, starting, ended, self._outdated)

    async def resize(self, size: int) -> None:
        """Add or remove members at the end. If a creation fails, the size stays the same."""
        async with self._resizing:
            # The record comes first, because callers may see the new members at once.
            await asyncio.to_thread(self._record_size, size)
            try:
                await self._grow(size)
            except errors.ZrayError:
                await asyncio.to_thread(self._record_size, self._size)
                raise
            self._size_max = max(self._size_max, size)
            self._size, removed = size, self._positions[size:]
            del self._positions[size:]
            for position in removed:
                assert position.supervisor is not None
                position.supervisor.cancel()
                del position.member  # The cancelled task's traceback keeps the position alive.
            self._retire(range(size, size + len(removed)))
            self._invalidate()
            await asyncio.to_thread(self._store_size)
            if (reviver := await self.reviver()) is not None:
                await reviver.set_size.remote(size)
            await asyncio.sleep(_INVALIDATION_S)

    async def upgrade(
        self, spec: UpgradeSpec, captured: list[ObjectRef[Any]], cancels_tasks: bool = False
    ) -> None:
        """Upgrade one member after the other. Later members get the class if all have taken it."""
        async with self._resizing:
            try:
                for index, position in enumerate(self._positions):
                    await self._upgrade_member(index, position.member, spec, cancels_tasks)
            finally:
                self._invalidate()
            await asyncio.to_thread(self._remember, spec, captured)
            await asyncio.to_thread(self._store_size)
            if (reviver := await self.reviver()) is not None:
                # The handle of a reviver of release 0.2 lacks this method.
                await asyncio.to_thread(call, reviver, "set_upgrade", self._spec.upgrade)
            await asyncio.sleep(_INVALIDATION_S)

    async def _upgrade_member(
        self, index: int, member: ActorHandle, spec: UpgradeSpec, cancels_tasks: bool
    ) -> None:
        try:
            await asyncio.to_thread(apply_upgrade, member, spec, cancels_tasks)
        except errors.ActorError as error:
            if member._route.end_reason is not None:
                return  # Its replacement waits for the end of the upgrade.
            text = f"member {index} of group {self._spec.name!r}: {error}"
            if index:
                text += ". The members before it run the new class: upgrade the group again"
            raise errors.UpgradeError(text, reason=error.reason) from None

    def _remember(self, spec: UpgradeSpec, captured: list[ObjectRef[Any]]) -> None:
        upgrade = GroupUpgrade(spec, captured, self._runtime.functions.fetch(spec.class_id))
        self._spec = self._spec._replace(upgrade=upgrade)

    async def reviver(self) -> ActorHandle | None:
        spec = self._spec
        if spec.member_class._options.durable is not True:
            return None
        return await asyncio.to_thread(named_handle, spec.name + REVIVER_SUFFIX, spec.namespace)

    async def stop(self) -> list[ActorHandle]:
        """Stop replacing members. Return them, and the removed ones that are still alive."""
        async with self._resizing:
            for task in self._tasks:
                task.cancel()
            self._sizes.delete(self._id)
            removed = map(self._find, range(len(self._positions), self._size_max))
            return [each.member for each in self._positions] + [*filter(None, removed)]

    # -- Members ---------------------------------------------------------------------------------

    def _name_of(self, index: int) -> tuple[str, str]:
        """Return a member's name and namespace. Only a durable member's outlive this group."""
        is_durable = self._spec.member_class._options.durable
        namespace = self._spec.namespace if is_durable else f"group-{self._id.hex()}"
        return f"{self._spec.name}/{index}", namespace

    def _find(self, index: int) -> ActorHandle | None:
        return named_handle(*self._name_of(index))

    def _warn_of_lost_members(self) -> None:
        """Warn of the members that have ended with the coordinator's node and lost their state."""
        if self._spec.member_class._options.durable:
            return
        if lost := [index for index in range(self._size) if self._find(index) is None]:
            _log.warning(
                "zray: the members %s of group %r have ended while its coordinator moved or"
                " restarted, and their replacements start with a new state. To keep the state, use"
                ' recovery= and survives="node"',
                lost,
                self._spec.name,
            )

    def _record_size(self, size: int) -> None:
        """Store the size of a durable group with its state, so that a resume can check it."""
        if self._positions and (first := self._positions[0].member._route.durable) is not None:
            from . import stored_size  # Few groups need it.

            stored_size.write(self._runtime, first, size)

    def _create(self, index: int) -> ActorHandle:
        name, namespace = self._name_of(index)
        named = self._spec.member_class.options(name=name, namespace=namespace, get_if_exists=True)
        if self._spec.upgrade is not None:
            named = _UpgradedClass(named, self._spec.upgrade)
        named._init_summary = b"" if index else self._spec.init_summary
        return named.remote(*self._spec.args, **self._spec.kwargs)

    async def _grow(self, size: int) -> None:
        indices = range(len(self._positions), size)
        # A creation waits for the GCS, and for an earlier holder of the name to end.
        members = await asyncio.to_thread(list, map(self._create, indices))
        for index, member in zip(indices, members, strict=True):
            position = _Position(member)
            position.supervisor = self._spawn(self._supervise(index, position))
            self._positions.append(position)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        # A new context keeps the task independent of the running call's deadline and cancellation.
        task = asyncio.create_task(work, context=contextvars.Context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _supervise(self, index: int, position: _Position) -> None:
        """Replace the member of a position whenever it has ended, with exponential backoff."""
        failures = 0
        while True:
            ended = watch(position.member)
            ready_at = await self._await_ready(position)
            end = await ended
            if ready_at is not None and time.monotonic() - ready_at >= _STABLE_S:
                failures = 0
            elif ready_at is not None:
                failures = min(failures, _READY_FAILURES_MAX)
            problem = f"has ended ({end.message})" if end.reason in ("crashed", "node lost") else ""
            while True:
                delay_s, failures = backoff_s(failures, random.random()), failures + 1
                if problem:
                    text = "zray: member %d of group %r %s; its replacement starts in %.1f s"
                    _log.warning(text, index, self._spec.name, problem, delay_s)
                position.replace_at = time.monotonic() + delay_s
                self._notify()
                await asyncio.sleep(delay_s)
                try:
                    async with self._resizing:
                        position.member = await asyncio.to_thread(self._create, index)
                    break
                except errors.ZrayError as error:
                    problem = f"cannot be created ({error})"
            position.is_starting, position.replace_at = True, 0.0
            self._invalidate()

    async def _await_ready(self, position: _Position) -> float | None:
        """Wait for the end of a member's __init__. Return that time, or None if it has died."""
        timer = asyncio.get_running_loop().call_later(_SLOW_START_S, self._mark, position, True)
        try:
            await position.member.__ray_ready__.options(max_task_retries=-1).remote()
        except errors.ZrayError:
            return None
        finally:
            timer.cancel()
        self._mark(position, False)
        return time.monotonic()

    def _mark(self, position: _Position, is_starting: bool) -> None:
        if position.is_starting != is_starting:
            position.is_starting = is_starting
            self._invalidate()

    @staticmethod
    def _is_due(position: _Position, dead: list[bytes]) -> bool:
        is_soon = position.replace_at - time.monotonic() <= _REPLACEMENT_WAIT_S
        return is_soon and position.member._ref.id in dead

    def _retire(self, indices: range) -> None:
        """End the removed members if they are detached, since reference counting does not."""
        if self._spec.member_class._options.lifetime == "detached" and indices:
            self._spawn(self._terminate_later(indices))

    async def _terminate_later(self, indices: range) -> None:
        await asyncio.sleep(_RETIRE_DELAY_S)  # Calls that were sent before the resize arrive.
        async with self._resizing:
            for index in indices:
                if index >= self._size and (member := await asyncio.to_thread(self._find, index)):
                    member.__ray_terminate__.options(num_returns=0).remote()

    # -- Changes ---------------------------------------------------------------------------------

    def _notify(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    def _invalidate(self) -> None:
        """Resolve the ref that all cached views hold."""
        self._notify()
        outdated, self._outdated = self._outdated, None
        if outdated is not None:
            assert isinstance(outdated.key, int)
            with self._runtime.lock:
                self._runtime.session.references.arrived(outdated.key, pickle.dumps(None, 5))
                self._runtime.session.after_arrival()
            self._runtime.sender.flush()

    def _store_size(self) -> None:
        """Store the size and the upgrade for a restart, and delete those of dead coordinators."""
        row: list[Any] = [self._size, self._size_max, *self._own_name]
        if (upgrade := self._spec.upgrade) is not None:
            row.append([upgrade.spec, [ref.id for ref in upgrade.captured]])
        self._sizes.put(self._id, packb(row))
        others = [actor for actor in self._sizes.keys(b"") if actor != self._id]
        for actor in random.sample(others, min(len(others), _SWEPT_ROWS_MAX)):
            if (stored := self._sizes.get(actor)) is not None:
                _size, _size_max, name, namespace, *_upgrade = unpackb(stored)
                with contextlib.suppress(errors.ActorError):  # It is alive but unreachable.
                    holder = named_handle(name, namespace)
                    if holder is None or holder._actor_id != actor:
                        self._sizes.delete(actor)
