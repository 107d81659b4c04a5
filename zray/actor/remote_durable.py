"""Finds, creates and deletes the `durable=` directories of other machines, through tasks.

The place of a remote driver's directory is recorded twice: in the GCS, for drivers on other
machines, and in the driver's own directory of that name, for a cluster that has lost its tables.

A task or an actor means the directory on its own machine, unless another machine has the actor's
state. The GCS records the machine of each actor, so that an absent machine is an error.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from dataclasses import replace
from hashlib import blake2b
from typing import Any

from zray import errors
from zray.client import global_state
from zray.host.state_directory import machine_id
from zray.journal import durable_directory, durable_site
from zray.journal.durable_placement import (
    ClusterDirectory,
    Site,
    Survey,
    choose_actor_site,
    choose_site,
)
from zray.options.placement import group_strategy
from zray.options.table import ActorOptions, TaskOptions
from zray.protocol import messages
from zray.protocol.autoscaling import EPHEMERAL_LABEL
from zray.protocol.labels import parse_selector
from zray.protocol.packing import packb
from zray.protocol.runtime_env import PRELOAD, parts_of
from zray.protocol.specs import DurableSpec, location_of
from zray.protocol.units import RESOURCE_UNITS
from zray.protocol.version import PYTHON
from zray.remote_function import RemoteFunction
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

_NAMESPACE, _ACTORS_NAMESPACE = "zray.durable", "zray.durable.actors"
_log = logging.getLogger("zray")


def locate(options: ActorOptions) -> ClusterDirectory:
    """Return the directory in the cluster that an actor's `durable` means, created if it is new.

    Raises:
        DurabilityError: the directory cannot be used, or its machine is absent.
    """
    name = os.path.normpath(str(options.durable))
    path = os.path.abspath(os.path.expanduser(name))
    marked = durable_site.read_site(path)
    own = None if marked else _own_site(name, path)
    registered = _registered(name)
    recorded = marked or registered
    nodes = _nodes_by_preference()
    surveys, silent = _ask(nodes, _survey, name, [path, *([recorded.path] if recorded else [])])
    has_state = own is not None and durable_directory.has_state(path)
    site = choose_site(
        name,
        [*surveys.values()],
        own=own,
        own_has_state=has_state,
        recorded=recorded,
        silent=silent,
    )
    suitable = [node for node in surveys if _may_host(nodes[node], options)]
    suitable.sort(key=lambda node: surveys[node].python != PYTHON)
    if site is None:
        node, site = _create_for(options, name, suitable)
    else:
        holders = [node for node in (*suitable, *surveys) if site in surveys[node].sites]
        node = holders[0]
    if own is None or (site.token, site.path) != (own.token, own.path):
        if site != registered and not _register(name, site, registered):
            return locate(options)  # Another driver has just created it.
        if site != marked and (own or marked):
            durable_site.write_site(path, site)
        if site != marked:
            _announce(name, site, recorded, has_state=surveys[node].sites.get(site, False))
    return ClusterDirectory.of(site, bytes.fromhex(node))


def _announce(name: str, site: Site, recorded: Site | None, *, has_state: bool) -> None:
    """Tell the user about a directory that this driver's last run has not used."""
    action = "resumes the state" if has_state else "starts empty"
    loss = "" if recorded in (None, site) else f", because the earlier {recorded} is gone"
    _log.warning("zray: durable=%r %s in %s%s", name, action, site, loss)


def with_stored_namespace(spec: DurableSpec) -> DurableSpec:
    """Do as find_state() does on a machine that has the directory, or return `spec`."""
    if durable_directory.is_visible(spec):
        return durable_directory.find_state(spec) or spec
    found, _silent = _ask(_nodes_by_preference(), _state_if_visible, spec)
    return next(filter(None, found.values()), spec)


def find_elsewhere(name: str, spec: DurableSpec) -> tuple[DurableSpec, bytes] | None:
    """Return an actor's spec and node if another machine has its state in a directory `name`.

    Raises:
        DurabilityError: the state is on an absent machine, or several machines have one.
    """
    runtime, nodes = global_state.runtime(), _nodes_by_preference()
    machines = {node: (row["NodeName"], row["NodeManagerAddress"]) for node, row in nodes.items()}
    own = machines.get(runtime.connection.node.hex())
    others = {node: row for node, row in nodes.items() if machines[node] != own}
    surveys, silent = _ask(others, _survey, name, [spec.directory], spec)
    data = runtime.rpc.request(messages.Kv("get", [_ACTORS_NAMESPACE, _actor_key(name, spec)]))
    recorded = None if data is None else durable_site.unpack_site(data, "the GCS")
    here = _site(spec.directory, spec.token)
    site = choose_actor_site(name, [*surveys.values()], own=here, recorded=recorded, silent=silent)
    if site is None:
        for each in silent:
            _log.warning("zray: actor %r starts empty, without an answer of %s", spec.name, each)
        return None
    _record_site(name, spec, site)
    node = next(node for node in surveys if site in surveys[node].sites)
    moved = spec._replace(location=location_of(site.path), token=site.token)
    return with_stored_namespace(moved), bytes.fromhex(node)


def record_machine(name: str, spec: DurableSpec) -> None:
    """Record in the GCS that this machine has an actor's state in the directory `name`."""
    _record_site(name, spec, _site(spec.directory, spec.token))


def _record_site(name: str, spec: DurableSpec, site: Site) -> None:
    entry = [_ACTORS_NAMESPACE, _actor_key(name, spec), durable_site.pack_site(site), True]
    global_state.runtime().rpc.request(messages.Kv("put", entry))


def _actor_key(name: str, spec: DurableSpec) -> bytes:
    fields = [os.fsencode(os.path.normpath(name)), spec.stable_namespace or "default", spec.name]
    return blake2b(packb(fields), digest_size=16).digest()


def delete_state(spec: DurableSpec) -> None:
    """Delete an ended actor's files on the machines that have its directory."""
    seen, _silent = _ask(_nodes_by_preference(), durable_directory.is_visible, spec)
    if not any(seen.values()):
        raise errors.DurabilityError(
            f"the state of actor {spec.name!r} was not deleted, because no running node has its"
            f" directory {spec.directory}: start a node on that machine"
        )
    for node in filter(seen.get, seen):
        _submit(_on(node), durable_directory.delete_state, spec).result()


def _own_site(name: str, path: str) -> Site | None:
    """Create the driver's own directory, by whose token a shared file system is recognized."""
    try:
        return _site(path, durable_directory.prepare(path, "", "").token)
    except errors.DurabilityError:
        if os.path.isabs(name) and not os.path.lexists(path):
            return None  # The path names a volume that only the cluster has.
        raise


def _nodes_by_preference() -> dict[str, dict[str, Any]]:
    """Return the nodes by id: the head first, and those that an autoscaler may remove last."""

    def rank(row: dict[str, Any]) -> tuple[bool, bool, str]:
        is_head = "node:__internal_head__" in row["Resources"]
        return EPHEMERAL_LABEL in row["Labels"], not is_head, row["NodeID"]

    rows = global_state.runtime().rpc.request(messages.Inspect("nodes", {}))
    return {row["NodeID"]: row for row in sorted(rows, key=rank) if row["State"] == "ALIVE"}


def _may_host(row: dict[str, Any], options: ActorOptions) -> bool:
    _strategy, node, is_soft, selector, *_rest = options.constraints or ("", b"", False, {})
    needs = {**options.placement_request(), **options.resource_request()}
    return (
        (is_soft or node.hex() in ("", row["NodeID"]))
        and all(rule.matches(row["Labels"]) for rule in parse_selector(selector))
        and all(row["Resources"].get(name, 0) >= needs[name] / RESOURCE_UNITS for name in needs)
    )


def _create_for(options: ActorOptions, name: str, suitable: list[str]) -> tuple[str, Site]:
    strategy = options.scheduling_strategy
    if options.placement_group not in (None, "default"):
        index = options.placement_group_bundle_index
        strategy = group_strategy(options.placement_group, index, False)
    if getattr(strategy, "group", None) is None:
        if not suitable:
            raise errors.DurabilityError(
                f"durable={name!r} cannot be created, because no running node has the resources"
                " and labels that the actor asks for: add such a node first"
            )
        strategy = _on(suitable[0])
    created: tuple[str, Site] = _submit(strategy, _create, name).result()
    return created


def _registered(name: str) -> Site | None:
    data = global_state.runtime().rpc.request(messages.Kv("get", [_NAMESPACE, os.fsencode(name)]))
    return None if data is None else durable_site.unpack_site(data, "the GCS")


def _register(name: str, site: Site, before: Site | None) -> bool:
    """Record a site in the GCS. Return False if another driver has recorded one first."""
    entry = [_NAMESPACE, os.fsencode(name), durable_site.pack_site(site), before is not None]
    return bool(global_state.runtime().rpc.request(messages.Kv("put", entry))) or bool(before)


# -- Tasks ---------------------------------------------------------------------------------------


def _on(node: str) -> NodeAffinitySchedulingStrategy:
    return NodeAffinitySchedulingStrategy(node, soft=False)


def _submit(strategy: Any, function: Callable[..., Any], *args: Any) -> Any:
    fields = {"num_cpus": 0, "scheduling_strategy": strategy, "name": "durable_directory"}
    # A node must answer even if it lacks the modules that the job preloads.
    options = replace(TaskOptions.parse(fields), runtime_env={PRELOAD: []})
    return RemoteFunction(function, options).remote(*args)


def _ask(
    nodes: dict[str, dict[str, Any]], function: Callable[..., Any], *args: Any
) -> tuple[dict[str, Any], list[str]]:
    """Run a function on each node. Return the results by node, and a text for each failure."""
    results, failures = {}, []
    for node, ref in [(node, _submit(_on(node), function, *args)) for node in nodes]:
        try:
            results[node] = ref.result()
        except errors.ZrayError as error:
            failures.append(f"node {node} ({nodes[node]['NodeName']}), which fails with: {error}")
    return results, failures


def _site(path: str, token: str) -> Site:
    return Site(os.uname().nodename, machine_id(), path, token)


def _path_here(name: str) -> str:
    """Resolve a path as scp does. A worker's current directory may differ in the next run."""
    return os.path.normpath(os.path.join(os.path.expanduser("~"), os.path.expanduser(name)))


def _state_if_visible(spec: DurableSpec) -> DurableSpec | None:
    return durable_directory.find_state(spec) if durable_directory.is_visible(spec) else None


def _has_state(path: str, token: str, actor: DurableSpec | None) -> bool:
    if actor is None:
        return durable_directory.has_state(path)
    return (
        durable_directory.find_state(actor._replace(location=location_of(path), token=token))
        is not None
    )


def _survey(name: str, paths: list[str], actor: DurableSpec | None = None) -> Survey:
    # Release 0.2 resolved the directory of a detached actor in the worker's current directory.
    has_copy = "working_dir" in parts_of(global_state.runtime().job.env_vars)
    sites = {
        _site(path, token): _has_state(path, token, actor)
        for path in (*paths, _path_here(name), *([] if has_copy else [os.path.abspath(name)]))
        if (token := durable_directory.token_of(path))
    }
    return Survey(os.uname().nodename, machine_id(), PYTHON, sites)


def _create(name: str) -> tuple[str, Site]:
    spec = durable_directory.prepare(_path_here(name), "", "")
    return global_state.runtime().connection.node.hex(), _site(spec.directory, spec.token)
