"""Resolves the placement group of a submission, and checks that its request is feasible."""

from typing import Any

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.options.feasibility import is_feasible
from zray.options.table import ActorOptions, TaskOptions
from zray.protocol import knobs, messages
from zray.protocol.units import RESOURCE_UNITS

_CACHE_MAX = knobs.rebuilds(1000, tiny=1)
"""The number of placement groups whose bundles are cached."""
_bundle_cache: dict[bytes, list[dict[str, int]]] = {}
"""A cache of the bundles of placement groups, which never change."""


def placement_of(options: TaskOptions | ActorOptions, runtime: CoreWorker) -> list[Any] | None:
    """Return the placement in its wire form. It defaults to the caller's captured group."""
    group = runtime.job.captured_group
    where = options.constraints
    if group is None or options.has_explicit_placement:
        return where
    # Without a strategy there are no soft labels, and at most a label selector.
    return [*(where or ["DEFAULT", b"", False, {}])[:4], group, {}]


def bundles_of(runtime: CoreWorker, group: bytes) -> list[dict[str, int]]:
    """Return the bundles of a group in resource units, or [] if the group was removed."""
    bundles = _bundle_cache.get(group)
    if bundles is None:
        rows = runtime.rpc.request(messages.Group("rows", [group]))
        if not rows:
            return []
        bundles = _bundle_cache[group] = [bundle["resources"] for bundle in rows[0]["bundles"]]
        if len(_bundle_cache) > _CACHE_MAX:
            knobs.reached("_CACHE_MAX")
            del _bundle_cache[next(iter(_bundle_cache))]
    return bundles


def check_request(
    runtime: CoreWorker,
    where: list[Any] | None,
    request: dict[str, int],
    name: str,
    *,
    actor: bool = False,
) -> None:
    """Raise if no node, or no bundle of the placement group, can ever satisfy the request."""
    group = None
    if where is not None:
        _strategy, _node, _soft, _selector, group, *_ = (*where, None)
    if group is None:
        runtime.tasks.check_resources(request, name, actor=actor)
        return
    group_id, index, _captures = group
    bundles = bundles_of(runtime, group_id)
    if index >= len(bundles) > 0:
        raise errors.OptionError(
            f"{name} asks for bundle {index} of a placement group that has {len(bundles)}",
            option="placement_group_bundle_index",
        )
    if not bundles or is_feasible(request, bundles if index < 0 else bundles[index : index + 1]):
        return
    error_type = errors.ActorUnschedulableError if actor else errors.TaskUnschedulableError
    which = "no bundle" if index < 0 else f"bundle {index}"
    verdict = "has that much" if index < 0 else "has less"
    amounts = {resource: units / RESOURCE_UNITS for resource, units in request.items()}
    description = " and ".join(f"{units:g} {resource}" for resource, units in amounts.items())
    raise error_type(
        f"{name} asks for {description}, and {which} of placement group {group_id.hex()}"
        f" {verdict}: it could never run. Ask for less, or for larger bundles",
        request=amounts,
    )
