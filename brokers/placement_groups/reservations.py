"""The participant side of two-phase commit: the bundles that are reserved on this node.

prepare() takes the resources of a group's bundles, all or none. commit() confirms them. cancel(),
undo() and remove() release them. A bundle opens for work once it is committed and its whole group
has been ready, and it is never released while work runs in it.

A prepared bundle is never released on a timeout, because the coordinator may already have decided
to commit. The node asks the current coordinator instead. If no coordinator can decide the attempt
any more, brokers/handlers/placement_groups.py settles it from the table.
"""

from collections import Counter, OrderedDict
from collections.abc import Mapping
from functools import partial

from msgspec import Struct

from zray.protocol import knobs
from zray.protocol.ids import NodeId

from ..resources.bundles import ResourcePools
from ..resources.node_resources import Grant
from ..scheduling.claims import BundleRequest, Claims

_INQUIRE_AFTER_S = 2.0
"""The interval at which the node asks the coordinator about a bundle that is still only prepared.
"""

_UNHEARD_S = 5.0
"""A PREPARE stops waiting for its turn if its coordinator has not repeated it for this long."""

_SETTLED_MAX = knobs.rebuilds(10_000, tiny=1)
"""The number of groups whose last settled attempt is remembered, to reject a late PREPARE. A
PREPARE for an older group reserves its bundles until the node has asked the coordinator."""


class Bundle(Struct):
    """A bundle that is reserved on this node."""

    group: bytes
    index: int
    attempt: int
    coordinator: NodeId
    """The node that coordinates this attempt."""
    grant: Grant
    committed: bool
    inquire_at: float
    is_evicting: bool = False
    """The group has been removed. The bundle is released when its workers have ended."""


class _Attempt(Struct):
    """A PREPARE that has no vote yet."""

    number: int
    requested: Mapping[int, Mapping[str, int]]
    coordinator: NodeId
    job: str
    heard_at: float


class Prepared(Struct, frozen=True):
    """Reply to a PREPARE."""

    group: bytes
    attempt: int
    ok: bool


class Committed(Struct, frozen=True):
    """Reply to a COMMIT or an UNDO. If not `ok`, this node has no bundle of the attempt."""

    group: bytes
    attempt: int
    ok: bool


class Inquire(Struct, frozen=True):
    """Ask the coordinator for the result of an attempt, or settle it if no coordinator can."""

    group: bytes
    attempt: int
    coordinator: NodeId


class Evict(Struct, frozen=True):
    """End the tasks and actors in these bundles, then call evicted()."""

    group: bytes
    indexes: tuple[int, ...]


class Removed(Struct, frozen=True):
    """Reply to a REMOVE: this node has no bundle of the group any more."""

    group: bytes


ReservationCommand = Prepared | Committed | Inquire | Evict | Removed


class Reservations:
    """The bundles of one node.

    Args:
        resources: the node's resources, from which the bundles are taken.
        claims: the other work that waits for them, if there can be any.
    """

    def __init__(self, resources: ResourcePools, claims: Claims | None = None) -> None:
        self.resources, self._claims = resources, claims
        self.waiting: dict[bytes, _Attempt] = {}
        """By group."""
        self.commands: list[ReservationCommand] = []
        self.bundles: dict[tuple[bytes, int], Bundle] = {}
        self._ready: set[bytes] = set()
        """The groups with bundles here that are known to have been ready."""
        self._settled: OrderedDict[bytes, int] = OrderedDict()

    def prepare(
        self,
        group: bytes,
        attempt: int,
        requested: Mapping[int, Mapping[str, int]],
        now: float,
        *,
        coordinator: NodeId,
        job: str = "",
        may_wait: bool = False,
    ) -> None:
        """Reserve all bundles of an attempt or none. Those prepared for older attempts are
        released.

        Args:
            attempt: the attempt number; a larger one is later.
            requested: the units of each bundle, by index.
            coordinator: the node that coordinates this attempt.
            may_wait: the vote waits until the bundles have their turn.
        """
        if (waiting := self.waiting.get(group)) is not None:
            if attempt <= waiting.number:
                waiting.heard_at = now
                return
            self._settle(group, waiting.number)
        if attempt <= self._settled.get(group, -1):
            self.commands.append(Prepared(group, attempt, False))
            return
        existing = self._bundles_of(group)
        if any(_conflicts(bundle, attempt, requested) for bundle in existing):
            self.commands.append(Prepared(group, attempt, False))
            return
        if requested.keys() <= {bundle.index for bundle in existing if bundle.attempt == attempt}:
            self.commands.append(Prepared(group, attempt, True))
            return
        for bundle in existing:
            if not bundle.committed:
                self._release(bundle)
        self.waiting[group] = _Attempt(attempt, requested, coordinator, job, now)
        claims, parts = self._claims, [*requested.values()]
        if claims is not None and may_wait:
            claims.bundles[group] = BundleRequest(job, parts, partial(self._vote, group))
        else:
            total = sum(map(Counter, parts), Counter[str]())
            self._vote(group, claims is None or claims.is_spare(total))

    def _vote(self, group: bytes, has_turn: bool) -> None:
        waiting = self.waiting.pop(group)
        attempt, indexes = waiting.number, sorted(waiting.requested)
        parts = [waiting.requested[index] for index in indexes]
        grants = self.resources.acquire_all(parts) if has_turn else None
        if grants is None:
            self._settle(group, attempt)
            self.commands.append(Prepared(group, attempt, False))
            return
        for index, grant in zip(indexes, grants, strict=True):
            self.resources.charge(grant, waiting.job)
            inquire_at = waiting.heard_at + _INQUIRE_AFTER_S
            self.bundles[group, index] = Bundle(
                group, index, attempt, waiting.coordinator, grant, False, inquire_at
            )
        self.commands.append(Prepared(group, attempt, True))

    def commit(self, group: bytes, attempt: int) -> None:
        """Commit the bundles of an attempt that the coordinator has recorded."""
        bundles = [bundle for bundle in self._bundles_of(group) if bundle.attempt == attempt]
        for bundle in bundles:
            bundle.committed = True
        self._open(group)
        ok = bool(bundles) and not any(bundle.is_evicting for bundle in bundles)
        self.commands.append(Committed(group, attempt, ok))

    def ready(self, group: bytes) -> None:
        """Open the bundles of a group that is ready, or has been."""
        if group not in self._ready and self._bundles_of(group):
            self._ready.add(group)
            self._open(group)

    def _open(self, group: bytes) -> None:
        for bundle in self._bundles_of(group):
            if group in self._ready and bundle.committed and not bundle.is_evicting:
                self.resources.open(group, bundle.index, bundle.grant)

    def cancel(self, group: bytes, attempt: int) -> None:
        """Release the bundles that were prepared for a failed attempt, or for an earlier one."""
        for bundle in self._bundles_of(group):
            if bundle.attempt <= attempt and not bundle.committed:
                self._release(bundle)
        self._settle(group, attempt)

    def undo(self, group: bytes, attempt: int) -> None:
        """Release an attempt's bundles, even if committed: the group lost a node before it was
        ready.

        No work runs in them, because a bundle opens only after its group is ready.
        """
        for bundle in self._bundles_of(group):
            if bundle.attempt == attempt:
                self._release(bundle)
        self._settle(group, attempt)
        self.commands.append(Committed(group, attempt, False))

    def remove(self, group: bytes, attempt: int) -> None:
        """Release the bundles of a removed group, after evicting any work in them.

        Args:
            attempt: the group's last attempt, whose PREPARE may still be in transit.
        """
        self._settle(group, attempt)
        working = []
        for bundle in self._bundles_of(group):
            if bundle.committed:
                working += [] if bundle.is_evicting else [bundle.index]
                bundle.is_evicting = True
                self.resources.start_closing(group, bundle.index)
            else:
                self._release(bundle)
        if working:
            self.commands.append(Evict(group, tuple(sorted(working))))
        elif not self._bundles_of(group):
            self.commands.append(Removed(group))

    def evicted(self, group: bytes) -> None:
        """Release the bundles of a removed group whose workers have ended."""
        evicting = [bundle for bundle in self._bundles_of(group) if bundle.is_evicting]
        for bundle in evicting:
            self._release(bundle)
        if evicting:
            self.commands.append(Removed(group))

    def tick(self, now: float) -> None:
        """Ask the coordinator about the bundles that have been prepared for too long."""
        for group, waiting in list(self.waiting.items()):
            if now - waiting.heard_at > _UNHEARD_S:
                self._settle(group, waiting.number)
        inquiries: set[tuple[bytes, int, NodeId]] = set()
        for bundle in self.bundles.values():
            if not bundle.committed and now >= bundle.inquire_at:
                bundle.inquire_at = now + _INQUIRE_AFTER_S
                inquiries.add((bundle.group, bundle.attempt, bundle.coordinator))
        self.commands += [Inquire(*each) for each in sorted(inquiries)]

    def _bundles_of(self, group: bytes) -> list[Bundle]:
        return [bundle for bundle in self.bundles.values() if bundle.group == group]

    def evicting(self) -> dict[bytes, list[int]]:
        """Return the indexes of the bundles that wait for their workers to end, by group."""
        indexes: dict[bytes, list[int]] = {}
        for bundle in self.bundles.values():
            if bundle.is_evicting:
                indexes.setdefault(bundle.group, []).append(bundle.index)
        return indexes

    def _release(self, bundle: Bundle) -> None:
        del self.bundles[(bundle.group, bundle.index)]
        self.resources.close(bundle.group, bundle.index)
        self.resources.release(bundle.grant)
        if not self._bundles_of(bundle.group):
            self._ready.discard(bundle.group)

    def _settle(self, group: bytes, attempt: int) -> None:
        if group in self.waiting and self.waiting[group].number <= attempt:
            assert self._claims is not None
            del self.waiting[group], self._claims.bundles[group]
        last = self._settled.pop(group, -1)
        self._settled[group] = max(last, attempt)
        if len(self._settled) > _SETTLED_MAX:
            knobs.reached("_SETTLED_MAX")
            self._settled.popitem(last=False)

    def check(self) -> None:
        for key, bundle in self.bundles.items():
            assert key == (bundle.group, bundle.index)
            assert bundle.committed or bundle.attempt > self._settled.get(bundle.group, -1)
            assert bundle.committed or not bundle.is_evicting
        numbers = [bundle.grant.number for bundle in self.bundles.values()]
        assert len(set(numbers)) == len(numbers), "a grant holds two bundles"
        self.resources.check()


def _conflicts(bundle: Bundle, attempt: int, requested: Mapping[int, object]) -> bool:
    """Return whether a bundle blocks an attempt: it is newer, being evicted, or already
    committed."""
    is_duplicate = bundle.committed and bundle.index in requested and bundle.attempt != attempt
    return bundle.attempt > attempt or bundle.is_evicting or is_duplicate
