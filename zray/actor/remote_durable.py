"""Finds, creates and deletes the `durable=` directories of other machines, through tasks.

The place of a remote driver's directory is recorded twice: in the GCS, for drivers on other
machines, and in the driver's own directory of that name, for a cluster that has lost its tables.
A relative name belongs to the member whose key the driver presents. Release 0.4 recorded no member,
so such a directory goes to the first member that asks for it, and to every driver that has used it.

A task or an actor means the directory on its own machine, unless another machine has the actor's
state. The GCS records the machine of each actor, so that an absent machine is an error.
"""

import logging
import os
from collections.abc import Callable
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path
from typing import Any

from zray import errors
from zray.client import global_state
from zray.host import state_directory
from zray.host.paths import temporary_directories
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
from zray.protocol import detached_jobs, messages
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
_USERS_NAMESPACE = "zray.durable.users"
_NAME_BYTES = 255
"""A longer path may not fit into a key of the GCS."""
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
    member = _member_of(name)
    others = _member_records(name) if member else {}
    registered = others.pop(member, None) if member else _registered(name)
    foreign = {each.token for each in others.values()}
    recorded = marked or registered or _unclaimed(name, foreign)
    nodes = _nodes_by_preference()
    known = {each.token for each in (own, recorded) if each}
    paths = [path, *([recorded.path] if recorded else [])]
    surveys, silent, namesakes = _survey_all(nodes, name, paths, known=known, foreign=foreign)
    namesakes.update(others.values())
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
    suitable.sort(key=lambda node: (_is_ephemeral(nodes[node]), surveys[node].python != PYTHON))
    if site is None:
        node, site = _create_for(options, name, suitable, _create, *([member] if member else []))
    else:
        holders = [node for node in (*suitable, *surveys) if site in surveys[node].sites]
        node = holders[0]
    if own is None or (site.token, site.path) != (own.token, own.path):
        has_state = surveys[node].sites.get(site, False)
        if _is_ephemeral(nodes[node]):
            check_lasts(name, site, has_state=has_state)
        if site != registered and not _register(_record_name(name, member), site, registered):
            return locate(options)  # Another driver has just created it.
        if site != marked and (own or marked):
            durable_site.write_site(path, site)
        if site != marked or (site != registered and site.token in foreign):
            _announce(name, site, recorded, namesakes, has_state=has_state)
    return ClusterDirectory.of(site, bytes.fromhex(node))


def _unclaimed(name: str, foreign: set[str]) -> Site | None:
    """Return the directory that release 0.4 has recorded, unless another member has taken it."""
    site = _registered(name)
    return None if site is None or site.token in foreign else site


def _survey_all(
    nodes: dict[str, dict[str, Any]],
    name: str,
    paths: list[str],
    *,
    known: set[str],
    foreign: set[str],
) -> tuple[dict[str, Survey], list[str], set[Site]]:
    """Return this member's surveys by node, the silent nodes, and all users' sites with a state."""
    if not (member := _member_of(name)):
        return *_ask(nodes, _survey, name, paths), set()
    replies, silent = _ask(nodes, _member_survey, name, paths, member)
    surveys, used = {}, set[Site]()
    for node, (survey, placed) in replies.items():
        used.update(filter(survey.sites.get, survey.sites))
        surveys[node] = survey.for_member(known=known, foreign=foreign, placed=placed)
    return surveys, silent, used


def _announce(
    name: str, site: Site, recorded: Site | None, namesakes: set[Site], *, has_state: bool
) -> None:
    """Tell the user about a directory that this driver's last run has not used."""
    action = "resumes the state" if has_state else "starts empty"
    note = "" if recorded in (None, site) else f", because the earlier {recorded} is gone"
    if not has_state and (places := " or ".join(sorted(map(str, namesakes - {site})))):
        note += f". If your state is in {places}, give durable= that absolute path"
    _log.warning("zray: durable=%r %s in %s%s", name, action, site, note)


def _member_of(name: str) -> str:
    """Return the member that a directory belongs to, or "" if its path is the same for all."""
    is_relative = not os.path.isabs(os.path.expanduser(name))
    return global_state.runtime().job.member if is_relative else ""


def is_member_directory(name: str) -> bool:
    """Return whether this worker means a member's directory, because it lacks its driver's."""
    runtime = global_state.runtime()
    has_cwd = runtime.job.shares_cwd and not _has_working_dir()
    return runtime.connection.role != "driver" and bool(_member_of(name)) and not has_cwd


def prepare_here(name: str) -> tuple[str, Site]:
    """Create the directory that a task or a local driver means. Return the node, and the site."""
    if not is_member_directory(name):
        return _create(os.path.abspath(os.path.expanduser(name)))
    return _create(name, _member_of(name))


def _lasts(site: Site) -> bool:
    """Return whether a node that is not ephemeral has this directory too."""
    spec = DurableSpec(location_of(site.path), "", "", site.token)
    return any(
        _ask({node: row}, durable_directory.is_visible, spec)[0].get(node)
        for node, row in _nodes_by_preference().items()
        if not _is_ephemeral(row)
    )


def check_lasts(name: str, site: Site, *, has_state: bool) -> None:
    """Refuse a new state that only ephemeral nodes would have, and warn of an existing one."""
    if _lasts(site):
        return
    reason = f"only ephemeral nodes have {site}"
    if not has_state:
        raise errors.DurabilityError(
            f"durable={name!r} cannot be used: {reason}. Run the actor on a node without"
            ' --ephemeral, mount the directory on one, or use durable=True and survives="node"',
            reason=reason,
        )
    _log.warning("zray: %s: move that directory to a node without --ephemeral", reason)


def lasting_site(options: ActorOptions, name: str, here: Site) -> tuple[bytes, Site]:
    """Return the place for a new state, for a task that runs on an ephemeral node."""
    node, site = global_state.runtime().connection.node.hex(), here
    if not _lasts(here):
        nodes = _nodes_by_preference()
        suitable = [each for each, row in nodes.items() if _may_host(row, options)]
        node, site = _create_for(options, name, suitable, prepare_here)
        check_lasts(name, site, has_state=False)
    return bytes.fromhex(node), site


def with_stored_namespace(spec: DurableSpec) -> DurableSpec:
    return find_state(spec) or spec


def find_state(spec: DurableSpec) -> DurableSpec | None:
    """Do as durable_directory.find_state() does, on a machine that has the directory."""
    if durable_directory.is_visible(spec):
        return durable_directory.find_state(spec)
    found, _silent = _ask(_nodes_by_preference(), _state_if_visible, spec)
    return next(filter(None, found.values()), None)


def call_at[T](spec: DurableSpec, function: Callable[..., T], *args: Any) -> T | None:
    """Return function(spec, *args) of a machine that has the directory, or None without one."""
    if durable_directory.is_visible(spec):
        return function(spec, *args)
    nodes = _nodes_by_preference()
    seen, _silent = _ask(nodes, durable_directory.is_visible, spec)
    node = next(filter(seen.get, seen), None)
    # A node of release 0.6 lacks the function, and so counts as silent.
    results, _silent = _ask({node: nodes[node]} if node else {}, function, spec, *args)
    return next(iter(results.values()), None)


def find_elsewhere(name: str, spec: DurableSpec) -> tuple[DurableSpec, bytes] | None:
    """Return an actor's spec and node if another machine has its state in a directory `name`.

    Raises:
        DurabilityError: the state may be on an absent or silent machine, or several have one.
    """
    runtime, nodes = global_state.runtime(), _nodes_by_preference()
    machines = {node: (row["NodeName"], row["NodeManagerAddress"]) for node, row in nodes.items()}
    own = machines.get(runtime.connection.node.hex())
    member, paths = _member_of(name), [spec.directory]
    recorded = _read_record(_ACTORS_NAMESPACE, _actor_key(name, spec, member))
    if not is_member_directory(name):
        nodes = {node: row for node, row in nodes.items() if machines[node] != own}
    elif recorded:
        paths.append(recorded.path)  # The node that has created it may have another --dir.
    own_paths = {recorded.path} if recorded else set()
    if member:
        recorded = recorded or _read_record(_ACTORS_NAMESPACE, _actor_key(name, spec, ""))
        replies, silent = _ask(nodes, _member_survey, name, paths, member, spec)
        surveys = {node: survey for node, (survey, _placed) in replies.items()}
        own_paths.update(path for _, (*placed, _home) in replies.values() for path in placed)
    else:
        surveys, silent = _ask(nodes, _survey, name, paths, spec)
    here = _site(spec.directory, spec.token)
    site = choose_actor_site(name, [*surveys.values()], own=here, recorded=recorded, silent=silent)
    if site is None:
        if silent:
            reason = f"{', '.join(silent)} may have its state, and has not answered"
            text = f"actor {spec.name!r} can't start empty: {reason}. Try again, or stop that node"
            raise errors.DurabilityError(text, reason=reason)
        return None
    record_site(name, spec, site, is_resumed=True, is_doubtful=site.path not in own_paths)
    node = next(node for node in surveys if site in surveys[node].sites)
    moved = spec._replace(location=location_of(site.path), token=site.token)
    return with_stored_namespace(moved), bytes.fromhex(node)


def find_for_submitter(spec: DurableSpec) -> tuple[DurableSpec, bytes] | None:
    """Return an actor's spec and node in the directory of the member who has submitted this job.

    Release 0.4 put a remote driver's directory into the node's home, where a job or a local driver
    could resume it. A program without such a member gets a warning instead.
    """
    runtime, home = global_state.runtime(), os.path.realpath(os.path.expanduser("~"))
    name = os.path.relpath(os.path.realpath(spec.directory), home)
    if len(os.fsencode(name)) > _NAME_BYTES:
        return None
    places = []
    for member, site in _member_records(name).items():
        moved = spec._replace(location=location_of(site.path), token=site.token)
        if stored := _state_if_visible(moved):
            if member == (runtime.job.member or _submitter()):
                return stored, runtime.connection.node
            places.append(site.path)
    if places:
        _log.warning(
            "zray: actor %r starts empty in %s. If its state is in %s, give durable= that path",
            *(spec.name, spec.directory, " or ".join(places)),
        )
    return None


def _submitter() -> str:
    if (job := detached_jobs.JobContext.of(os.environ)) is None:
        return ""
    entry = [detached_jobs.NAMESPACE, detached_jobs.MEMBER_PREFIX + job.job_id.encode()]
    return (global_state.runtime().rpc.request(messages.Kv("get", entry)) or b"").decode()


def record_site(
    name: str, spec: DurableSpec, site: Site, *, is_resumed: bool, is_doubtful: bool = False
) -> None:
    """Record an actor's machine and its user in the GCS, and warn once of a namesake's state.

    A path proves no ownership: release 0.4 recorded no member, and the working directories of
    cloned disks look like a shared one.

    Args:
        is_doubtful: the site is neither the member's own nor the driver's working directory.
    """
    request, member = global_state.runtime().rpc.request, _member_of(name)
    entry = [_ACTORS_NAMESPACE, _actor_key(name, spec, member), durable_site.pack_site(site), True]
    request(messages.Kv("put", entry))
    if os.path.isabs(os.path.expanduser(name)):
        return
    prefix = _actor_key(site.token, spec, "")
    users = request(messages.Kv("keys", [_USERS_NAMESPACE, prefix]))
    if (user := prefix + member.encode()) in users:
        return
    may_be_foreign = member and is_resumed and (users or is_doubtful)
    if may_be_foreign and site != _registered(_record_name(os.path.normpath(name), member)):
        _log.warning(
            "zray: actor %r resumes the state in %s, which may be another user's. If it is not"
            " yours, choose another directory than durable=%r",
            *(spec.name, site, name),
        )
    request(messages.Kv("put", [_USERS_NAMESPACE, user, b"", True]))


def forget_users(spec: DurableSpec) -> None:
    """Delete the users of a deleted state, so that each is warned of its next namesake."""
    request = global_state.runtime().rpc.request
    for user in request(messages.Kv("keys", [_USERS_NAMESPACE, _actor_key(spec.token, spec, "")])):
        request(messages.Kv("delete", [_USERS_NAMESPACE, user]))


def _actor_key(name: str, spec: DurableSpec, member: str) -> bytes:
    name = _record_name(os.path.normpath(name), member)
    fields = [os.fsencode(name), spec.stable_namespace or "default", spec.name]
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
        return _is_ephemeral(row), not is_head, row["NodeID"]

    rows = global_state.runtime().rpc.request(messages.Inspect("nodes", {}))
    return {row["NodeID"]: row for row in sorted(rows, key=rank) if row["State"] == "ALIVE"}


def _is_ephemeral(row: dict[str, Any]) -> bool:
    return EPHEMERAL_LABEL in row["Labels"]


def _may_host(row: dict[str, Any], options: ActorOptions) -> bool:
    _strategy, node, is_soft, selector, *_rest = options.constraints or ("", b"", False, {})
    needs = {**options.placement_request(), **options.resource_request()}
    return (
        (is_soft or node.hex() in ("", row["NodeID"]))
        and all(rule.matches(row["Labels"]) for rule in parse_selector(selector))
        and all(row["Resources"].get(name, 0) >= needs[name] / RESOURCE_UNITS for name in needs)
    )


def _create_for(
    options: ActorOptions, name: str, suitable: list[str], create: Callable[..., Any], *args: str
) -> tuple[str, Site]:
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
    created: tuple[str, Site] = _submit(strategy, create, name, *args).result()
    return created


def _record_name(name: str, member: str) -> str:
    return f"{name}\0{member}" if member else name


def _member_records(name: str) -> dict[str, Site]:
    """Return the directory that each member has under a relative name."""
    listing = messages.Kv("keys", [_NAMESPACE, os.fsencode(f"{name}\0")])
    keys = map(os.fsdecode, global_state.runtime().rpc.request(listing))
    return {key.rpartition("\0")[2]: site for key in keys if (site := _registered(key))}


def _registered(name: str) -> Site | None:
    return _read_record(_NAMESPACE, os.fsencode(name))


def _read_record(namespace: str, key: bytes) -> Site | None:
    data = global_state.runtime().rpc.request(messages.Kv("get", [namespace, key]))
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


def _member_paths(name: str, member: str) -> list[str]:
    """Return the places of a member's directory on this node, the most lasting one first."""
    welcome = global_state.runtime().connection.welcome
    roots = [directory := welcome["directory"], state_directory.user_directory()]
    temporary = [*temporary_directories(), *filter(None, [os.environ.get("ZRAY_TMPDIR")])]
    if welcome["is_ephemeral"]:
        roots = [roots[1], f"{directory}-state"]  # The node deletes its own directory.
    elif any(map(Path(directory).is_relative_to, temporary)):
        roots.reverse()  # A reboot or the end of a Slurm job deletes the node's directory.
    # An escaped ".." cannot lead into another member's directory.
    parts = ["%2E%2E" if each == ".." else each for each in Path(os.path.normpath(name)).parts]
    return [os.path.join(root, "durable", member, *parts) for root in roots]


def _has_working_dir() -> bool:
    return "working_dir" in parts_of(global_state.runtime().job.env_vars)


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
    has_copy = _has_working_dir()
    sites = {
        _site(path, token): _has_state(path, token, actor)
        for path in (*paths, _path_here(name), *([] if has_copy else [os.path.abspath(name)]))
        if (token := durable_directory.token_of(path))
    }
    return Survey(os.uname().nodename, machine_id(), PYTHON, sites)


def _member_survey(
    name: str, paths: list[str], member: str, actor: DurableSpec | None = None
) -> tuple[Survey, list[str]]:
    """Return a survey with the member's directories, and the paths that zray itself chooses."""
    placed = _member_paths(name, member)
    return _survey(name, [*paths, *placed], actor), [*placed, _path_here(name)]


def _can_create(path: str) -> bool:
    return os.access(next(filter(os.path.exists, (Path(path), *Path(path).parents))), os.W_OK)


def _create(name: str, member: str = "") -> tuple[str, Site]:
    paths = _member_paths(name, member) if member else [_path_here(name)]
    spec = durable_directory.prepare(next(filter(_can_create, paths), paths[0]), "", "")
    return global_state.runtime().connection.node.hex(), _site(spec.directory, spec.token)
