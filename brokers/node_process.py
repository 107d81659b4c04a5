"""A node's process: it starts a node, says so to who waits, and cleans up behind it.

What    serve() makes the node, writes node.json, reports on a descriptor when the first worker is
        there, and runs the node's loop to its end. Where the settings name a cluster, the node
        enters it; where that has declared it dead, it is to begin another life.
Never   handles a message: the loop is brokers/node.py.
"""

from __future__ import annotations

import gc
import json
import os
import re
import shutil
import signal
import time
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.host import node_directory, node_port, resources
from zray.net import node_sockets, tokens, unix_stream
from zray.net.fds import ACCEPT_RESERVE
from zray.net.poller import new_poller
from zray.net.wakeup_fd import Wake
from zray.protocol import frames, messages
from zray.protocol.ids import NODE_PREFIX_BYTES, node_id
from zray.protocol.limits import LINEAGE_BYTES_MAX, PROTOCOL_VERSION
from zray.protocol.roles import Role
from zray.protocol.units import STORE
from zray.protocol.version import release_name
from zray.store.segment import Segment, default_capacity_bytes

from .io_ports import Outside, Ways
from .lineage.local_tables import Catalog
from .node import Node
from .objects.spill import SpillStore
from .objects.spill_thread import SpillThread
from .processes.log_rotation import OutputLog
from .processes.loop import Loop
from .processes.worker_pool import NoZygote, Workers, Zygote
from .restart import ENDING_SIGNALS, settings_of

if TYPE_CHECKING:
    from zray.net.curve import ClusterKeys


_COLLECTION_EVERY = 20_000
"""Objects made and not dropped, between two looks at the youngest."""
_OWN_LINE = re.compile(r"\S+ node [0-9a-f]+ (runs in|has ended)")


def serve(
    directory: str, settings: dict[str, Any], ready_fd: int, zygote: Zygote | NoZygote
) -> tuple[int, dict[str, Any] | None]:
    """Run a node until it is stopped; report on ready_fd first.

    Returns the exit status, and the settings of its next life where there is to be one.
    """
    try:
        node = Node(directory, settings, _open_outside(directory, settings, zygote))
        if settings.get("cluster") is not None:
            _enter_cluster(node, settings["cluster"])
        report = _write_report(node, settings)
    except (errors.ZrayError, OSError, ValueError) as error:
        text = f"{type(error).__name__}: {error}"
        print(f"the node did not start: {text}")
        _tell(ready_fd, {"error": text})
        return 1, None
    for signum in ENDING_SIGNALS:
        signal.signal(signum, lambda number, _frame: _signalled(node, number))
    node.on_ready = lambda: _report_ready(node, report, ready_fd)
    print(f"node {node.process.hex()} runs in {directory}, pid {os.getpid()}")
    _collect_rarely()
    crashed = True
    try:
        node.run()
        crashed = False
        print(f"node {node.process.hex()} has ended: {node.loop.stopping}")
        if node.on_ready is not None:
            said = node_directory.last_words(directory) or _last_line(directory)
            why = f"the node ended before it was ready: {node.loop.stopping}{said}"
            _tell(ready_fd, {"error": why})
    finally:
        # A driver removes the directory too, unless it was killed; after a crash of ours it reads
        # the log first, to say why. Whoever lives and is no driver may want to read it as well.
        orphaned = os.getppid() != settings.get("parent", os.getppid())
        if (node.embedded or orphaned) and not (crashed and node.processes.drivers):
            shutil.rmtree(directory, ignore_errors=True)
        if orphaned and settings.get("keys_end_with_parent"):
            # Made for a test that was killed: its nodes all end now.
            shutil.rmtree(settings["cluster"]["keys"], ignore_errors=True)
    # Whoever wants this process to end from here on ends the next life: see next_life.begin().
    signal.pthread_sigmask(signal.SIG_BLOCK, ENDING_SIGNALS)
    if node.cluster is not None and node.begins_anew:
        own, known = node.cluster.inbox.address, node.cluster.cluster_gcs.known_addresses
        return 0, settings_of(settings, own, known)
    return 0, None


def _open_outside(directory: str, settings: dict[str, Any], zygote: Zygote | NoZygote) -> Outside:
    """Open what a node has of the world.

    Args:
        directory: of the node.
        settings: num_cpus, num_gpus, memory, resources, object_store_memory, spill_directory,
            lineage_bytes and ``embedded``.
        zygote: the process that forks workers.
    """
    process, secret = node_id(os.urandom(NODE_PREFIX_BYTES)), os.urandom(tokens.SECRET_BYTES)
    is_embedded = bool(settings.get("embedded"))
    mappable = min(resources.detect_memory_bytes(), resources.mappable_bytes())
    capacity = int(settings.get("object_store_memory") or default_capacity_bytes(mappable))
    custom = settings.get("resources") or {}
    if STORE in custom:
        text = f"{STORE} is an option of its own, and no custom resource"
        raise errors.OptionError(text, option="resources")
    found = resources.node_resources(
        num_cpus=settings.get("num_cpus"),
        num_gpus=settings.get("num_gpus"),
        memory=settings.get("memory"),
        resources={
            **custom,
            **_named_by_ray(settings.get("cluster"), capacity),
        },
        object_store_bytes=capacity,
    )
    loop = Loop(new_poller(), Wake(), time.monotonic())
    spill = settings.get("spill_directory")
    context = node_sockets.new_context()
    spilled = SpillStore(spill or os.path.join(directory, "spill"), shared=bool(spill))
    return Outside(
        process=process,
        secret=secret,
        random_bytes=os.urandom,
        clock=time.time,
        resources=found,
        loop=loop,
        output_log=None if is_embedded else OutputLog(directory),
        segment=Segment.create(capacity, spilled.extents_path),
        spill=spilled,
        spill_thread=SpillThread(),
        catalog=Catalog(
            os.path.join(directory, "gcs"),
            node=process,
            durable=not is_embedded,
            resources=dict(found.total),
            lineage_bytes_max=settings.get("lineage_bytes", LINEAGE_BYTES_MAX),
            in_cluster=settings.get("cluster") is not None,
        ),
        context=context,
        inbox=node_sockets.Inbox(context, node_sockets.ipc_endpoint(directory, "node")),
        peers=node_sockets.Peers(context, tokens.routing_id(secret, process)),
        workers=Workers(zygote, node=process, watch=loop.watch, unwatch=loop.unwatch),
        listener=unix_stream.Listener(
            os.path.join(directory, "node.sock"), descriptors_left=ACCEPT_RESERVE
        ),
    )


def _named_by_ray(cluster: dict[str, Any] | None, capacity: int) -> dict[str, float]:
    """Return the resources that nodes have in Ray: where they are, 1.0 of each, and their store."""
    if cluster is not None and Role(cluster.get("role", Role.NODE)) is not Role.NODE:
        return {}  # A driver's own: nothing runs there.
    if cluster is None:
        return {STORE: capacity, "node:127.0.0.1": 1.0, "node:__internal_head__": 1.0}
    from zray.net.addresses import advertised, numeric

    host = numeric(cluster.get("host", "127.0.0.1"))
    known = advertised(host, 0, cluster.get("advertise"))
    place = f"node:{known.removeprefix('tcp://').rpartition(':')[0].strip('[]')}"
    found = {STORE: capacity, place: 1.0}
    return {**found, "node:__internal_head__": 1.0} if cluster.get("head") else found


def _write_report(node: Node, settings: dict[str, Any]) -> dict[str, Any]:
    """Say in the directory whose it is; without it nobody finds this node."""
    report = {
        "directory": node.directory,
        "pid": os.getpid(),
        "node": node.process.hex(),
        "started_at": node.started_at,
        "temporary": node.embedded or "parent" in settings,
        "role": node.role,
        "release": release_name(),
        "protocol": PROTOCOL_VERSION,
        "address": None if node.cluster is None else node.cluster.inbox.address,
    }
    with open(os.path.join(node.directory, "node.json"), "w") as file:
        json.dump(report, file)
    return report


def _collect_rarely() -> None:
    """Look for garbage in cycles a tenth as often as Python does by itself.

    What a node keeps is a tree and goes by its counts. To look through it all took a third of the
    time of making 100 000 actors, and half a second in which the node answered nobody.
    """
    gc.freeze()  # Modules and what was loaded stay.
    gc.set_threshold(_COLLECTION_EVERY, 10, 10)


def _enter_cluster(node: Node, settings: dict[str, Any]) -> None:
    from zray.net.addresses import is_free
    from zray.net.curve import ClusterKeys
    from zray.store.lease_table import LeaseTable

    from .cluster import Cluster
    from .local_replica import TablesKeeper

    keys = None if settings.get("keys") is None else ClusterKeys.load(settings["keys"])
    host = settings.get("host", "127.0.0.1")
    port = int(settings.get("port") or 0)
    if not port:
        # Others look for a node that is started again where it was, for a head above all.
        before = node_port.last(node.directory)
        port = before if is_free(host, before) else 0
    key_role = Role(settings.get("key_role", node.role))
    ways = _open_ways(node, {**settings, "host": host, "port": port}, keys, key_role=key_role)
    cluster = Cluster(node, ways, LeaseTable.create(), keys=keys, key_role=key_role)
    node.join(cluster)
    try:
        node_port.remember(node.directory, cluster.inbox.port)
    except OSError as error:
        print(f"started again, this node will have another port: {error}")
    if node.role is Role.NODE:
        cluster.cluster_gcs.keeper = keeper = TablesKeeper(cluster)
        if settings.get("head") or keeper.is_wanted(default=bool(settings.get("voter"))):
            keeper.start(begins=bool(settings.get("head")), awaits=True)
    for address in settings.get("join", ()):
        cluster.dial(address)


def _open_ways(
    node: Node, settings: dict[str, Any], keys: ClusterKeys | None, *, key_role: Role
) -> Ways:
    """Open the ways between a node and others.

    Args:
        node: this one.
        settings: ``host`` to bind, ``port`` and ``bulk_port``: 0 for a free one, ``advertise`` and
            ``bulk_advertise``: "HOST" or "HOST:PORT" that others reach them by.
        keys: of the cluster's members; None: on this machine only.
        key_role: of the key to show.
    """
    from zray.net import addresses
    from zray.net.peer_dealers import Links
    from zray.net.peer_router import LinkInbox
    from zray.net.relay_sender import Deliveries

    from .transfer.io_thread import Bulk

    host, context = settings["host"], node_sockets.new_context()
    inbox = LinkInbox(
        context,
        keys,
        host=host,
        port=settings["port"],
        advertise=settings.get("advertise"),
        role=key_role,
    )
    bulk = Bulk(
        node.store.segment,
        node.process + os.urandom(8),  # Another name in each life.
        keys,
        budget_bytes=node.store.pulled_bytes_max,
        wake=node.loop.wake.set,
        host=host,
        port=settings.get("bulk_port", 0),
        role=key_role,
    )
    own_host = inbox.address.removeprefix("tcp://").rpartition(":")[0]
    return Ways(
        context=context,
        inbox=inbox,
        links=Links(context, node.process, keys, key_role, ipv6_names=":" in host),
        deliveries=Deliveries(
            node.process, node.secret, frames.pack(messages.FORWARDED, payloads=1)
        ),
        bulk=bulk,
        bulk_address=addresses.advertised(own_host, bulk.port, settings.get("bulk_advertise")),
    )


def _report_ready(node: Node, report: dict[str, Any], ready_fd: int) -> None:
    if not _tell(ready_fd, report):
        node.loop.stop("its driver has died")  # Nobody is left to wait for a node that is embedded.


def _tell(ready_fd: int, report: dict[str, Any]) -> bool:
    """Answer who waits for the start; False where nobody does."""
    try:
        os.write(ready_fd, json.dumps(report).encode() + b"\n")
    except BrokenPipeError:
        return False
    finally:
        os.close(ready_fd)
    return True


def _last_line(directory: str) -> str:
    """Return the last line of the log other than the node's start and end, as part of a reason."""
    with open(os.path.join(directory, "node.log"), errors="replace") as log:
        lines = [
            line for line in log.read()[-4000:].splitlines() if line and not _OWN_LINE.match(line)
        ]
    return f", and its log has last: {lines[-1]}" if lines else ""


def _signalled(node: Node, number: int) -> None:
    node.begins_anew = False
    node.loop.stop(f"signal {signal.Signals(number).name}")
    node.loop.wake.set()
