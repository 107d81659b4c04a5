"""The format of the placement group table, and the mirror of it that every node keeps.

The table has five kinds of rows: the coordinator's term, group specs, the coordinator's decisions,
removal requests, and names. transactions.py has the writes.
"""

from collections.abc import Hashable, Mapping
from typing import Any

from msgspec import Struct

from zray.errors import OptionError, RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.autoscaling import Shape
from zray.protocol.ids import PROCESS_ID_BYTES, NodeId, is_external_process, node_of
from zray.protocol.labels import parse_selector
from zray.protocol.limits import BUNDLES_MAX
from zray.protocol.packing import packb, unpackb

from ..resources.node_resources import read_request
from ..resources.node_selection import PlacementRequest
from .coordinator import (
    CREATED,
    PENDING,
    REMOVED,
    RESCHEDULING,
    BundleLocation,
    GroupRecord,
    discard,
)
from .strategies import STRATEGIES

TERM, SPEC, RECORD, REMOVAL, _NAME = b"e", b"g", b"r", b"x", b"n"
"""The key prefixes. All but TERM are followed by a group id or a name."""

_NAME_BYTES_MAX = knobs.raises(400)
"""The size of a placement group's name together with its namespace. A longer one raises
OptionError."""


class Term(Struct, frozen=True):
    """The current coordinator and the number of its term, which only grows."""

    epoch: int
    node: NodeId

    def pack(self) -> bytes:
        """Return the stored form."""
        return packb([self.epoch, self.node])


class GroupSpec(Struct, frozen=True):
    """The immutable request for a placement group.

    Args:
        group: the group id, 16 bytes.
        name: the group's name within the namespace, or "".
        namespace: the namespace of the session that created the group.
        strategy: one of STRATEGIES.
        bundles: (units by resource, label selector) of each bundle.
        job: the group's driver, or b"" if the group is detached.
        owner: the owner that the group shares fate with, if that is not its driver
            (brokers/processes/jobs.py).
    """

    group: bytes
    name: str
    namespace: str
    strategy: str
    bundles: tuple[tuple[dict[str, int], dict[str, str]], ...]
    job: bytes
    owner: bytes = b""

    @property
    def ends_with(self) -> bytes:
        """The process or actor whose end removes the group; b"" if it is detached."""
        return self.owner or self.job

    @property
    def requests(self) -> tuple[PlacementRequest, ...]:
        """The bundles as input for plan()."""
        return tuple(
            PlacementRequest(amounts, parse_selector(selector), origin=node_of(self.group))
            for amounts, selector in self.bundles
        )

    @property
    def shapes(self) -> list[Shape]:
        """The bundles as the autoscaler sees them."""
        return [Shape.of(each.amounts, each.rules) for each in self.requests]

    @property
    def name_key(self) -> bytes:
        """The table key of the group's name."""
        return name_key(self.name, self.namespace)

    def record(self) -> GroupRecord:
        """Return the initial record for the coordinator."""
        creator = self.group[:PROCESS_ID_BYTES]
        job = self.job or (creator if is_external_process(creator) else b"")
        return GroupRecord(self.group, self.strategy, self.requests, job=job.hex())

    def pack(self) -> bytes:
        """Return the stored form. The owner is an optional last field."""
        bundles = [list(bundle) for bundle in self.bundles]
        fields = [self.group, self.name, self.namespace, self.strategy, bundles, self.job]
        return packb([*fields, self.owner] if self.owner else fields)


def read_spec(group: bytes, fields: object, job: bytes, owner: bytes) -> GroupSpec:
    """Validate a client's [name, namespace, strategy, bundles, detached] and return the spec.

    Raises RemoteProtocolError if the fields are malformed, and OptionError if a value is invalid.
    """
    if not isinstance(fields, list | tuple) or len(fields) != 5:
        raise RemoteProtocolError("a placement group is asked for with 5 fields")
    name, namespace, strategy, bundles, detached = fields
    if type(name) is not str or type(namespace) is not str or type(detached) is not bool:
        raise RemoteProtocolError("a placement group with a malformed name")
    if len(name_key(name, namespace)) > _NAME_BYTES_MAX:
        knobs.reached("_NAME_BYTES_MAX")
        message = f"a name and its namespace have at most {_NAME_BYTES_MAX} bytes together"
        raise OptionError(message, option="name")
    if strategy not in STRATEGIES:
        message = f"a strategy is one of {', '.join(STRATEGIES)}, not {strategy!r}"
        raise OptionError(message, option="strategy")
    if type(bundles) is not list or not 0 < len(bundles) <= BUNDLES_MAX:
        knobs.reached("BUNDLES_MAX")
        raise OptionError(f"a placement group has 1 to {BUNDLES_MAX} bundles", option="bundles")
    checked = tuple(_read_bundle(bundle) for bundle in bundles)
    if detached:
        job = owner = b""
    return GroupSpec(group, name, namespace, strategy, checked, job, b"" if owner == job else owner)


def _read_bundle(fields: object) -> tuple[dict[str, int], dict[str, str]]:
    if not isinstance(fields, list | tuple) or len(fields) != 2:
        raise RemoteProtocolError("a bundle is amounts and a label selector")
    amounts, selector = read_request(fields[0]), fields[1]
    if type(selector) is not dict or not all(
        type(text) is str for pair in selector.items() for text in pair
    ):
        raise RemoteProtocolError("a label selector maps strings to strings")
    if not amounts:
        raise OptionError("a bundle without resources reserves nothing", option="bundles")
    parse_selector(selector)
    return amounts, selector


def unpack_spec(packed: bytes) -> GroupSpec:
    """Decode the stored form of a spec."""
    group, name, namespace, strategy, bundles, job, *owner = unpackb(packed)
    read = tuple((dict(amounts), dict(selector)) for amounts, selector in bundles)
    return GroupSpec(group, name, namespace, strategy, read, job, *owner)


class Decision(Struct, frozen=True):
    """The stored part of a GroupRecord: the coordinator's decisions so far."""

    locations: Mapping[int, BundleLocation]
    attempt: int
    ready_once: bool
    removed: bool


def pack_record(record: GroupRecord) -> bytes:
    """Return the stored form of a record's decisions."""
    locations = [
        [at, each.node, each.incarnation, each.attempt] for at, each in record.locations.items()
    ]
    return packb([locations, record.attempt, record.ready_once, record.removed])


def _unpack_record(packed: bytes) -> Decision:
    locations, attempt, ready_once, removed = unpackb(packed)
    return Decision(
        {at: BundleLocation(*location) for at, *location in locations}, attempt, ready_once, removed
    )


def name_key(name: str, namespace: str) -> bytes:
    return _NAME + packb([namespace, name])


def spec_key(group: bytes) -> bytes:
    return SPEC + group


class GroupTable:
    """This node's mirror of the table, with indexes."""

    def __init__(self) -> None:
        self.is_read = False
        """False until the whole table has been read once."""
        self.term: Term | None = None
        self.specs: dict[bytes, GroupSpec] = {}
        self.decisions: dict[bytes, Decision] = {}
        self.removals: dict[bytes, str] = {}
        """The groups whose removal was requested, with the reason."""
        self.by_owner: dict[bytes, dict[bytes, None]] = {}
        """The groups that are not being removed, by GroupSpec.ends_with."""
        self.waiting: dict[bytes, dict[Hashable, dict[bytes, None]]] = {}
        """The groups that lack bundles, oldest first: by job, then by demand."""
        self.kinds: dict[bytes, Hashable] = {}
        """The demand of each of those groups, which is its key within its job."""

    def clear(self) -> None:
        """Empty the mirror before a full snapshot is applied."""
        self.term = None
        self.specs.clear()
        self.decisions.clear()
        self.removals.clear()
        self.by_owner.clear()
        self.waiting.clear()
        self.kinds.clear()

    def apply(self, key: bytes, value: bytes | None) -> bytes:
        """Apply a changed or deleted (None) row. Return its group, or b"" if it has none."""
        kind, group = key[:1], key[1:]
        if kind == TERM:
            self.term = None if value is None else Term(*unpackb(value))
            return b""
        if kind not in (SPEC, RECORD, REMOVAL):
            return b""
        self._unindex(group)
        if kind == SPEC:
            _put(self.specs, group, None if value is None else unpack_spec(value))
        elif kind == RECORD:
            _put(self.decisions, group, None if value is None else _unpack_record(value))
        else:
            _put(self.removals, group, None if value is None else value.decode())
        self._index(group)
        return group

    def _index(self, group: bytes) -> None:
        state = self.state(group)
        if state == REMOVED:
            return
        spec = self.specs[group]
        if spec.ends_with:
            self.by_owner.setdefault(spec.ends_with, {})[group] = None
        if state != CREATED:
            placed = tuple(sorted(self.placed(group).items()))
            kind = self.kinds[group] = (spec.strategy, packb(spec.bundles), placed)
            self.waiting.setdefault(spec.job, {}).setdefault(kind, {})[group] = None

    def _unindex(self, group: bytes) -> None:
        spec = self.specs.get(group)
        if spec is None:
            return
        discard(self.by_owner, spec.ends_with, group)
        if group in self.kinds:
            discard(self.waiting[spec.job], self.kinds.pop(group), group)
            if not self.waiting[spec.job]:
                del self.waiting[spec.job]

    def placed(self, group: bytes) -> dict[int, NodeId]:
        """Return the node of each bundle that has one."""
        decided = self.decisions.get(group)
        return (
            {}
            if decided is None
            else {at: location.node for at, location in decided.locations.items()}
        )

    def state(self, group: bytes) -> str:
        """Return PENDING, CREATED, RESCHEDULING or REMOVED. An unknown group is REMOVED."""
        spec, decided = self.specs.get(group), self.decisions.get(group)
        if spec is None or group in self.removals or (decided is not None and decided.removed):
            return REMOVED
        if decided is None or not decided.ready_once:
            return PENDING
        return CREATED if len(decided.locations) == len(spec.bundles) else RESCHEDULING

    def is_ready(self, group: bytes) -> bool:
        """Return whether a group is ready or has been, so that work may start in it."""
        return self.state(group) in (CREATED, RESCHEDULING)

    def records(self) -> list[GroupRecord]:
        """Return the records from which a new coordinator continues."""
        records = []
        for group, spec in self.specs.items():
            record, decided = spec.record(), self.decisions.get(group)
            if decided is not None:
                record = GroupRecord(
                    group,
                    spec.strategy,
                    record.bundles,
                    dict(decided.locations),
                    decided.attempt,
                    decided.ready_once,
                    decided.removed,
                    record.job,
                )
            records.append(record)
        return records

    def rows(self, groups: list[bytes] | None = None) -> list[dict[str, Any]]:
        """Return a row of plain types, with ids in hex, for each of these groups or for all."""
        rows = []
        for group in self.specs if groups is None else groups:
            spec, decided = self.specs.get(group), self.decisions.get(group)
            if spec is None:
                continue
            locations = {} if decided is None else decided.locations
            rows.append(
                {
                    "group": group.hex(),
                    "name": spec.name,
                    "namespace": spec.namespace,
                    "strategy": spec.strategy,
                    "state": self.state(group),
                    "job": spec.job.hex(),
                    "detached": not spec.job,
                    "bundles": [
                        {
                            "resources": amounts,
                            "labels": selector,
                            "node": locations[index].node.hex() if index in locations else "",
                        }
                        for index, (amounts, selector) in enumerate(spec.bundles)
                    ],
                }
            )
        return rows


def _put(rows: dict[bytes, Any], group: bytes, value: Any) -> None:
    if value is None:
        rows.pop(group, None)
    else:
        rows[group] = value
