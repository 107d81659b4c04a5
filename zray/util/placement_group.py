"""Placement groups: resources reserved on one or several nodes, all of them or none.

What    placement_group() asks for one; tasks and actors run in it by
        scheduling_strategy=PlacementGroupSchedulingStrategy(group). It ends with
        remove_placement_group(), or with its driver, unless it is detached.
Never   waits but in wait() and in get() of ready().
"""

from __future__ import annotations

import importlib
import sys
import time
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import TYPE_CHECKING, Any

import zray
from zray import _global_state, errors
from zray._delegation import call_on_a_node
from zray.client.placement_groups import bundles_of
from zray.options.placement import label_selector
from zray.options.timeout import seconds
from zray.options.validators import WrongValueError, amount
from zray.protocol import messages
from zray.protocol.limits import OPTION_BYTES_MAX
from zray.protocol.sizes import check_size
from zray.protocol.units import RESOURCE_UNITS, to_units
from zray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

if TYPE_CHECKING:
    from zray.refs import ObjectRef

STRATEGIES = ("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD")


VALID_PLACEMENT_GROUP_STRATEGIES = frozenset(STRATEGIES)

_LOOK_AGAIN_S = 0.05


class _GroupId(bytes):
    """The bytes of an id, with the method that Ray's programs call."""

    def binary(self) -> bytes:
        """Return them."""
        return bytes(self)


class PlacementGroup:
    """A handle of a placement group; travels like any value.

    Args:
        identity: 16 bytes.
    """

    __slots__ = ("id",)

    def __init__(self, identity: bytes) -> None:
        self.id = _GroupId(identity)

    @staticmethod
    def empty() -> PlacementGroup:
        """Return a handle of no group."""
        return PlacementGroup(b"")

    @property
    def is_empty(self) -> bool:
        """Whether it is a handle of no group."""
        return not self.id

    @property
    def bundle_specs(self) -> list[dict[str, float]]:
        """What each bundle holds; [] of a group that is gone."""
        return [_amounts(bundle) for bundle in bundles_of(_global_state.runtime(), self.id)]

    @property
    def bundle_count(self) -> int:
        """How many bundles it has."""
        return len(self.bundle_specs)

    def ready(self) -> ObjectRef[PlacementGroup]:
        """Return a ref that is there when all bundles are; its value is this handle.

        Of a group that has lost a node it is there when the bundles are placed anew. get() of it
        raises TaskPlacementGroupRemovedError where the group was removed before.
        """
        if self.is_empty:
            return zray.put(self)
        strategy = PlacementGroupSchedulingStrategy(self)
        return _is_ready.options(scheduling_strategy=strategy).remote(self)

    def wait(self, timeout_seconds: float = 30) -> bool:
        """Wait until all bundles are there; returns whether they are.

        Args:
            timeout_seconds: how long to wait.

        Raises TaskPlacementGroupRemovedError where the group is removed.
        """
        patience_s, is_there = seconds(timeout_seconds, "timeout_seconds"), self.ready()
        try:
            zray.get(is_there, timeout=patience_s)
        except errors.GetTimeoutError:
            zray.cancel(is_there)  # Who waits again and again leaves no tasks behind.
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
    # It runs in any bundle. A group that has lost a node has others, and is not whole.
    while not _is_whole(group):
        time.sleep(_LOOK_AGAIN_S)
    return group


def _is_whole(group: PlacementGroup) -> bool:
    """Return whether each bundle has a node that lives: the table hears of deaths a little late."""
    row = placement_group_table(group)
    if row["state"] == "REMOVED":
        return True  # Who asks is about to hear of that.
    living = {node["NodeID"] for node in zray.nodes() if node["Alive"]}
    return row["state"] == "CREATED" and living.issuperset(row["bundles_to_node_id"].values())


def placement_group(
    bundles: Sequence[Mapping[str, float]],
    strategy: str = "PACK",
    name: str = "",
    lifetime: str | None = None,
    bundle_label_selector: Sequence[Mapping[str, str]] | None = None,
) -> PlacementGroup:
    """Reserve resources, all or none; returns at once.

    Args:
        bundles: amounts by resource ("CPU", "GPU", "memory" or a custom one), one dict a bundle; a
            bundle is reserved on one node.
        strategy: "PACK" (few nodes) or "SPREAD" (many), as far as there is room; "STRICT_PACK"
            (one node) or "STRICT_SPREAD" (a node each), or it waits.
        name: get_placement_group() finds it by this, in the namespace of the session.
        lifetime: "detached": it stays until it is removed; None: it ends with its driver, or with
            the detached actor that has created it.
        bundle_label_selector: labels that each bundle's node must have, as in label_selector.

    Raises:
        OptionError: an argument is none of these.
        NameTakenError: there is a group of that name.
    """
    if strategy not in STRATEGIES:
        message = f"a strategy is one of {', '.join(STRATEGIES)}, not {strategy!r}"
        raise errors.OptionError(message, option="strategy")
    if lifetime not in (None, "detached", "non_detached"):
        raise errors.OptionError("lifetime is None or 'detached'", option="lifetime")
    if not isinstance(name, str):
        raise errors.OptionError("name must be a string", option="name")
    selectors = [{}] * len(bundles) if bundle_label_selector is None else bundle_label_selector
    if not bundles or len(selectors) != len(bundles):
        raise errors.OptionError(
            "bundles must be a list of dicts, with as many label selectors or none",
            option="bundles",
        )
    rows = [
        [_units(bundle), _selector(each)] for bundle, each in zip(bundles, selectors, strict=True)
    ]
    check_size("a placement group", [name, rows], OPTION_BYTES_MAX, instead="make several")
    runtime = _global_state.runtime()
    detached = lifetime == "detached"
    fields = [name, runtime.job.namespace, strategy, rows, detached]
    return PlacementGroup(_change("create", [*fields, runtime.actors.current_actor]))


def _change(op: str, fields: list[Any]) -> Any:
    """Create or remove a group, and return once this process's node knows of the change."""
    runtime = _global_state.runtime()
    if not runtime.is_remote_driver:
        return runtime.rpc.request(messages.GROUP, op, fields)
    created = call_on_a_node(f"{op}_placement_group", _change, op, fields)
    runtime.rpc.request(messages.GROUP, "await", [created or fields[0], op == "remove"])
    return created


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
    """End a group: its tasks and actors are killed, what it held is free a moment later.

    get() of their results raises TaskPlacementGroupRemovedError, calls of its actors
    ActorPlacementGroupRemovedError. A group that is gone already is no error.
    """
    _change("remove", [bytes(placement_group.id)])


def get_placement_group(placement_group_name: str) -> PlacementGroup:
    """Return the group of this name in the session's namespace.

    Raises ActorNotFoundError, a ValueError, where there is none, and TypeError for what is no name.
    """
    runtime = _global_state.runtime()
    wanted: Any = placement_group_name
    if not isinstance(wanted, str):
        raise TypeError(f"get_placement_group() takes a name, not {wanted!r}")
    check_size("a placement group's name", wanted, OPTION_BYTES_MAX, instead="shorten it")
    found = runtime.rpc.request(
        messages.GROUP, "find", [placement_group_name, runtime.job.namespace]
    )
    if found is None:
        raise errors.ActorNotFoundError(
            f"there is no placement group {placement_group_name!r} in namespace"
            f" {runtime.job.namespace!r}",
            name=placement_group_name,
            namespace=runtime.job.namespace,
        )
    return PlacementGroup(found[0])


def get_current_placement_group() -> PlacementGroup | None:
    """Return the group that the calling task or actor runs in; None where it runs in none."""
    identity = zray.get_runtime_context().get_placement_group_id()
    return None if identity is None else PlacementGroup(bytes.fromhex(identity))


def placement_group_table(placement_group: PlacementGroup | None = None) -> dict[str, Any]:
    """Return what is known of a group, or of all of them by their ids in hex.

    A row has "placement_group_id", "name", "strategy", "state" (PENDING, CREATED, RESCHEDULING or
    REMOVED), "bundles" and "bundles_to_node_id" (each by index), "is_detached", and "problem": why
    no nodes could hold it, or "".
    """
    wanted = None if placement_group is None else placement_group.id
    rows = _global_state.runtime().rpc.request(messages.GROUP, "rows", [wanted])
    table = {row["group"]: _row(row) for row in rows}
    if placement_group is None:
        return table
    gone = {"placement_group_id": placement_group.id.hex(), "state": "REMOVED"}
    return table.get(placement_group.id.hex(), gone)


def _row(row: dict[str, Any]) -> dict[str, Any]:
    bundles = row["bundles"]
    return {
        "placement_group_id": row["group"],
        "name": row["name"],
        "strategy": row["strategy"],
        "state": row["state"],
        "is_detached": row["detached"],
        "bundles": {index: _amounts(each["resources"]) for index, each in enumerate(bundles)},
        "bundles_to_node_id": {index: each["node"] for index, each in enumerate(bundles)},
        "problem": row["problem"],
    }


def _amounts(units: Mapping[str, int]) -> dict[str, float]:
    return {name: count / RESOURCE_UNITS for name, count in units.items()}


class _Module(ModuleType):
    """This module, which can be called as the function of its name.

    Whoever imports zray.util.placement_group makes the module an attribute of zray.util, where
    programs look for the function.
    """

    def __call__(self, *args: Any, **kwargs: Any) -> PlacementGroup:
        """Make a group."""
        return placement_group(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return importlib.import_module, (__name__,)


sys.modules[__name__].__class__ = _Module

__all__ = [
    "PlacementGroup",
    "get_current_placement_group",
    "get_placement_group",
    "placement_group",
    "placement_group_table",
    "remove_placement_group",
]
