"""Placement groups: atomic reservations of resources on one or more nodes (gang scheduling).

Tasks and actors run in a group through
``scheduling_strategy=PlacementGroupSchedulingStrategy(group)``. A group lasts until
remove_placement_group() or, unless it is detached, until its driver exits.
"""

import importlib
import sys
import time
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any

import zray
from zray import errors
from zray.actor.delegation import call_in_cluster
from zray.client import global_state
from zray.client.placement_groups import bundles_of
from zray.options.placement import label_selector
from zray.options.timeout import seconds
from zray.options.validators import WrongValueError, amount
from zray.protocol import messages
from zray.protocol.limits import OPTION_BYTES_MAX as OPTION_BYTES_MAX  # A released name.
from zray.protocol.sizes import check_option_size
from zray.protocol.units import RESOURCE_UNITS, to_units
from zray.refs import ObjectRef
from zray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

STRATEGIES = ("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD")


VALID_PLACEMENT_GROUP_STRATEGIES = frozenset(STRATEGIES)

_POLL_S = 0.05


class _GroupId(bytes):
    """The bytes of an id, with the binary() method that Ray programs call."""

    def binary(self) -> bytes:
        return bytes(self)


class PlacementGroup:
    """A handle to a placement group. It can be passed to tasks and actors.

    Args:
        identity: the group's 16-byte id.
    """

    __slots__ = ("id",)

    def __init__(self, identity: bytes) -> None:
        self.id = _GroupId(identity)

    @staticmethod
    def empty() -> PlacementGroup:
        """Return a handle that refers to no group."""
        return PlacementGroup(b"")

    @property
    def is_empty(self) -> bool:
        """Whether this handle refers to no group."""
        return not self.id

    @property
    def bundle_specs(self) -> list[dict[str, float]]:
        """The resources of each bundle, or [] if the group has been removed."""
        return [_amounts(bundle) for bundle in bundles_of(global_state.runtime(), self.id)]

    @property
    def bundle_count(self) -> int:
        """The number of bundles."""
        return len(self.bundle_specs)

    def ready(self) -> ObjectRef[PlacementGroup]:
        """Return a ref that resolves to this handle when all bundles are reserved.

        If the group has lost a node, the ref resolves when the bundles have been placed again.
        Getting it raises TaskPlacementGroupRemovedError if the group is removed first.
        """
        if self.is_empty:
            return zray.put(self)
        strategy = PlacementGroupSchedulingStrategy(self)
        return _is_ready.options(scheduling_strategy=strategy).remote(self)

    def wait(self, timeout_seconds: float = 30) -> bool:
        """Wait until all bundles are reserved, and return False if the timeout expires first.

        Raises:
            TaskPlacementGroupRemovedError: the group has been removed.
        """
        timeout_s, ready_ref = seconds(timeout_seconds, "timeout_seconds"), self.ready()
        try:
            zray.get(ready_ref, timeout=timeout_s)
        except errors.GetTimeoutError:
            zray.cancel(ready_ref)  # Repeated waits must not accumulate tasks.
            return False
        return True

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PlacementGroup) and other.id == self.id

    def __hash__(self) -> int:
        return hash(self.id)

    def __reduce__(self) -> tuple[Any, ...]:
        return PlacementGroup, (bytes(self.id),)

    def __repr__(self) -> str:
        return f"PlacementGroup({self.id.hex()})"


@zray.remote(num_cpus=0, max_retries=-1, name="PlacementGroup.ready")
def _is_ready(group: PlacementGroup) -> PlacementGroup:
    # This task runs in any bundle, so it can start while another bundle has lost its node.
    while not _is_fully_placed(group):
        time.sleep(_POLL_S)
    return group


def _is_fully_placed(group: PlacementGroup) -> bool:
    """Return whether every bundle is on a live node. The table learns of a death slightly later."""
    row = placement_group_table(group)
    if row["state"] == "REMOVED":
        return True  # The caller gets the removal error shortly.
    live_nodes = {node["NodeID"] for node in zray.nodes() if node["Alive"]}
    return row["state"] == "CREATED" and live_nodes.issuperset(row["bundles_to_node_id"].values())


def placement_group(
    bundles: Sequence[Mapping[str, float]],
    strategy: str = "PACK",
    name: str = "",
    lifetime: str | None = None,
    bundle_label_selector: Sequence[Mapping[str, str]] | None = None,
) -> PlacementGroup:
    """Request a placement group, and return its handle without waiting for the reservation.

    Either all bundles are reserved or none.

    Args:
        bundles: one dict per bundle, which maps resource names ("CPU", "GPU", "memory" or custom)
            to amounts. Each bundle is reserved on a single node.
        strategy: "PACK" prefers few nodes and "SPREAD" many. "STRICT_PACK" requires one node for
            all bundles and "STRICT_SPREAD" a separate node for each; both wait until that is
            possible.
        name: a name in the job's namespace, for get_placement_group().
        lifetime: with "detached", the group lasts until it is removed. By default it ends with its
            driver, or with the detached actor that created it.
        bundle_label_selector: one label selector per bundle, which its node must match.

    Raises:
        OptionError: an argument is invalid.
        NameTakenError: a group with this name exists.
    """
    if strategy not in STRATEGIES:
        message = f"a strategy is one of {', '.join(STRATEGIES)}, not {strategy!r}"
        raise errors.OptionError(message, option="strategy")
    if lifetime not in (None, "detached", "non_detached"):
        raise errors.OptionError("lifetime must be None or 'detached'", option="lifetime")
    if not isinstance(name, str):
        raise errors.OptionError("name must be a string", option="name")
    rows = _parse_bundles(bundles, bundle_label_selector)
    check_option_size("a placement group", [name, rows], instead="make several")
    runtime = global_state.runtime()
    detached = lifetime == "detached"
    fields = [name, runtime.job.namespace, strategy, rows, detached]
    return PlacementGroup(_change("create", [*fields, runtime.actors.current_actor]))


def _change(op: str, fields: list[Any]) -> Any:
    """Create or remove a group, and return once this process's node knows of the change."""
    runtime = global_state.runtime()
    if not runtime.is_remote_driver:
        return runtime.rpc.request(messages.Group(op, fields))
    created = call_in_cluster(f"{op}_placement_group", _change, op, fields)
    runtime.rpc.request(messages.Group("await", [created or fields[0], op == "remove"]))
    return created


def _parse_bundles(
    bundles: Sequence[Mapping[str, float]], selectors: Sequence[Mapping[str, str]] | None
) -> list[tuple[dict[str, int], dict[str, str]]]:
    """Validate bundles and their label selectors, and convert the amounts to units."""
    selectors = [{}] * len(bundles) if selectors is None else selectors
    if not bundles or len(selectors) != len(bundles):
        raise errors.OptionError(
            "bundles must be a list of dicts, with as many label selectors or none",
            option="bundles",
        )
    return list(zip(map(_units, bundles), map(_selector, selectors), strict=True))


def _units(bundle: Mapping[str, float]) -> dict[str, int]:
    try:
        units = {
            resource: to_units(amount("num_gpus" if resource == "GPU" else resource, share))
            for resource, share in bundle.items()
            if share
        }
    except (WrongValueError, AttributeError) as error:
        message = f'a bundle is a dict of amounts such as {{"CPU": 1}}, not {bundle!r}: {error}'
        raise errors.OptionError(message, option="bundles") from None
    if not units or "" in units:
        raise errors.OptionError(f"bundle {bundle!r} reserves nothing", option="bundles")
    return units


def _selector(selector: Mapping[str, str]) -> dict[str, str]:
    try:
        return label_selector("bundle_label_selector", selector)
    except WrongValueError as error:
        raise errors.OptionError(str(error), option="bundle_label_selector") from None


def remove_placement_group(placement_group: PlacementGroup) -> None:
    """Remove a placement group, and kill its tasks and actors. Its resources are freed shortly.

    The group's tasks fail with TaskPlacementGroupRemovedError, and calls to its actors with
    ActorPlacementGroupRemovedError. Removing a group twice is not an error.
    """
    _change("remove", [bytes(placement_group.id)])


def get_placement_group(placement_group_name: str) -> PlacementGroup:
    """Return the placement group with this name in the job's namespace.

    Raises:
        ActorNotFoundError: there is no such group. It is also a ValueError.
        TypeError: the name is not a string.
    """
    runtime = global_state.runtime()
    name: Any = placement_group_name
    if not isinstance(name, str):
        raise TypeError(f"get_placement_group() takes a name, not {name!r}")
    check_option_size("a placement group's name", name, instead="shorten it")
    reply = runtime.rpc.request(
        messages.Group("find", [placement_group_name, runtime.job.namespace])
    )
    if reply is None:
        raise errors.ActorNotFoundError(
            f"there is no placement group {placement_group_name!r} in namespace"
            f" {runtime.job.namespace!r}",
            name=placement_group_name,
            namespace=runtime.job.namespace,
        )
    return PlacementGroup(reply[0])


def get_current_placement_group() -> PlacementGroup | None:
    """Return the placement group of the current task or actor, or None."""
    group_id = zray.get_runtime_context().get_placement_group_id()
    return None if group_id is None else PlacementGroup(bytes.fromhex(group_id))


def placement_group_table(placement_group: PlacementGroup | None = None) -> dict[str, Any]:
    """Return a dict that describes one placement group, or all groups by their ids in hex.

    The keys are "placement_group_id", "name", "strategy", "state" (PENDING, CREATED, RESCHEDULING
    or REMOVED), "bundles" and "bundles_to_node_id" (both by bundle index), "is_detached" and
    "problem". "problem" explains why the group cannot be placed, or is "".
    """
    group_id = None if placement_group is None else placement_group.id
    rows = global_state.runtime_for_query().rpc.request(messages.Group("rows", [group_id]))
    table = {row["group"]: _row(row) for row in rows}
    if placement_group is None:
        return table
    removed = {"placement_group_id": placement_group.id.hex(), "state": "REMOVED"}
    return table.get(placement_group.id.hex(), removed)


def _row(row: dict[str, Any]) -> dict[str, Any]:
    bundles = row["bundles"]
    return {
        "placement_group_id": row["group"],
        "name": row["name"],
        "strategy": row["strategy"],
        "state": row["state"],
        "is_detached": row["detached"],
        "bundles": {index: _amounts(bundle["resources"]) for index, bundle in enumerate(bundles)},
        "bundles_to_node_id": {index: bundle["node"] for index, bundle in enumerate(bundles)},
        "problem": row["problem"],
    }


def _amounts(units: Mapping[str, int]) -> dict[str, float]:
    return {name: count / RESOURCE_UNITS for name, count in units.items()}


class _CallableModule(ModuleType):
    """Makes this module callable as its function placement_group().

    Importing zray.util.placement_group binds the module to the attribute of zray.util that programs
    expect to be the function.
    """

    def __call__(self, *args: Any, **kwargs: Any) -> PlacementGroup:
        return placement_group(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return importlib.import_module, (__name__,)


sys.modules[__name__].__class__ = _CallableModule

__all__ = [
    "PlacementGroup",
    "get_current_placement_group",
    "get_placement_group",
    "placement_group",
    "placement_group_table",
    "remove_placement_group",
]
