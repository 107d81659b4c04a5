"""The life cycle of the node process: startup, the readiness report, and cleanup.

serve() opens the node's I/O, joins a cluster if the settings name one, and writes node.json. It
reports on a pipe once the first worker is ready, and runs the event loop (node.py) until the node
stops.
"""

import contextlib
import gc
import json
import logging
import os
import re
import shutil
import signal
import time
import traceback
from collections.abc import Generator
from functools import partial
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.host import installation, node_directory, node_port, resources
from zray.host.boot_clock import boot_time
from zray.host.malloc_tuning import HeapTrimmer
from zray.host.slurm_allocation import Allocation
from zray.journal.journal_store import JournalStore
from zray.net import node_sockets, tokens, unix_stream
from zray.net.fds import ACCEPT_RESERVE, has_room_for_peer
from zray.net.poller import new_poller
from zray.net.wakeup_fd import WakeupFd
from zray.protocol import knobs, messages
from zray.protocol.autoscaling import LAUNCH_LABEL
from zray.protocol.codec import encode
from zray.protocol.ids import NODE_PREFIX_BYTES, node_id
from zray.protocol.limits import LINEAGE_BYTES_MAX, SIGTERM_DRAIN_S
from zray.protocol.roles import Role
from zray.protocol.sizes import truncated
from zray.protocol.units import STORE
from zray.protocol.version import own_release
from zray.store.segment import Segment, default_capacity_bytes

from .failover.lost_jobs import spawn_restart
from .handlers.code_collector import start_collectors
from .handlers.process_death import DRIVER_ENDED
from .io_ports import ClusterIO, NodeIO
from .lineage.local_tables import LocalTables
from .node import Node
from .objects.spill import SpillStore
from .objects.spill_thread import SpillThread
from .processes.job_files import collect_job_files
from .processes.log_rotation import OutputLog
from .processes.loop import Loop
from .processes.worker_pool import WorkerPool
from .processes.zygote_process import NoZygote, Zygote
from .restart import ENDING_SIGNALS, settings_for_restart
from .state_api.usage import process_usage

if TYPE_CHECKING:
    from zray.net.curve import ClusterKeys

_log = logging.getLogger(__name__)


_TRIM_S = 2.0
_SIGTERM_CALLS_S = 5.0
"""The wait for running calls after a SIGTERM without a drain. Docker sends SIGKILL after 10 s."""
_GC_THRESHOLD = 20_000
"""The threshold of the youngest garbage collector generation, in net allocations."""
_LAST_LINE_MAX = knobs.counts(4000)
"""The characters of the log's last line that the error of a failed start quotes."""
_TESTS_VARIABLE = "_ZRAY_TEST_NODES"
"""Names a file of tests/node_reports.py."""
_OWN_LINE = re.compile(r"\S+ node [0-9a-f]+ (runs in|has ended)")


def serve(
    directory: str, settings: dict[str, Any], ready_fd: int, zygote: Zygote | NoZygote
) -> tuple[int, dict[str, Any] | None]:
    """Run a node until it stops, and report its readiness or a startup error on `ready_fd`.

    Returns the exit status, and the settings for a restart or None.
    """
    try:
        node = Node(directory, settings, _open_node_io(directory, settings, zygote))
        if settings.get("cluster") is not None:
            _enter_cluster(node, settings["cluster"])
        start_collectors(node)
        report = _write_report(node, settings)
    except (errors.ZrayError, OSError, ValueError) as error:
        text = f"{type(error).__name__}: {error}"
        _log.warning(f"the node did not start: {text}")
        _send_report(ready_fd, {"error": text})
        return 1, None
    for signum in ENDING_SIGNALS:
        signal.signal(signum, lambda number, _frame: _on_signal(node, number))
    node.on_ready = lambda: _report_ready(node, report, ready_fd)
    _log.info(f"node {node.node_id.hex()} runs in {directory}, pid {os.getpid()}")
    if not node.embedded:
        node.loop.spawn(collect_job_files(node.loop, node.directory, node.shared_tables.kv))
    _tune_gc()
    trimmer = HeapTrimmer(lambda: process_usage(os.getpid())["memory_bytes"])
    node.loop.call_every(_TRIM_S, trimmer.tick)
    crashed = True
    try:
        with _observed_by_tests(node):
            node.run()
        crashed = False
        _log.info(f"node {node.node_id.hex()} has ended: {node.loop.stopping}")
        if node.on_ready is not None:
            last_output = node_directory.crash_traceback(directory) or _last_line(directory)
            why = f"the node ended before it was ready: {node.loop.stopping}{last_output}"
            _send_report(ready_fd, {"error": why})
    finally:
        # A driver also removes the directory, unless it was killed. After a crash of the node it
        # first reads the log to report the cause. Any other live parent may want to read the log
        # too.
        orphaned = os.getppid() != settings.get("parent", os.getppid())
        if (node.embedded or orphaned) and not (crashed and node.processes.drivers):
            shutil.rmtree(directory, ignore_errors=True)
        if orphaned and settings.get("keys_end_with_parent"):
            # The keys were made for a test that has been killed, and all its nodes are ending.
            shutil.rmtree(settings["cluster"]["keys"], ignore_errors=True)
    # A signal from now on stays pending and ends the restarted node. See restart.exec_restart().
    signal.pthread_sigmask(signal.SIG_BLOCK, ENDING_SIGNALS)
    if node.cluster is not None and node.will_restart:
        own, known = node.cluster.inbox.address, node.cluster.gcs_service.known_addresses
        return 0, settings_for_restart(settings, own, known)
    return int(_has_failed(node)), None


def _has_failed(node: Node) -> bool:
    """Return whether the node has stopped unasked, so that a supervisor should restart it."""
    return not (
        node.loop.is_stop_requested
        or node.planned_stops.is_stop_requested
        or node.loop.stopping == DRIVER_ENDED
        or (node.cluster is not None and node.cluster.draining.is_terminating)
    )


@contextlib.contextmanager
def _observed_by_tests(node: Node) -> Generator[None]:
    """Tell the test suite, if it has started this node, of the start and of a broken invariant."""
    path = os.environ.get(_TESTS_VARIABLE)
    if path is None:
        yield
        return

    def tell(text: str) -> None:
        # A test may have filled the disk, or started the node as another user.
        with contextlib.suppress(OSError), open(path, "a", encoding="utf-8") as file:
            file.write(json.dumps(text) + "\n")

    tell("started")
    try:
        yield
    except AssertionError:
        tell(traceback.format_exc())
        raise
    try:
        node.check()
    except AssertionError:
        tell(traceback.format_exc())


def _open_node_io(directory: str, settings: dict[str, Any], zygote: Zygote | NoZygote) -> NodeIO:
    """Open the node's sockets, shared memory and files.

    Args:
        settings: the keys used are num_cpus, num_gpus, memory, resources, object_store_memory,
            spill_directory, lineage_bytes, embedded and cluster.
    """
    process, secret = node_id(os.urandom(NODE_PREFIX_BYTES)), os.urandom(tokens.SECRET_BYTES)
    is_embedded = bool(settings.get("embedded"))
    if LAUNCH_LABEL in (settings.get("labels") or ()):
        # The user's options for sbatch may have allocated less than the node type describes.
        settings = Allocation.of(os.environ).fit(settings)
    mappable = min(resources.detect_memory_bytes(), resources.mappable_bytes())
    capacity = int(settings.get("object_store_memory") or default_capacity_bytes(mappable))
    custom = settings.get("resources") or {}
    if STORE in custom:
        text = f"{STORE} is an option of its own, and no custom resource"
        raise errors.OptionError(text, option="resources")
    detected = resources.node_resources(
        num_cpus=settings.get("num_cpus"),
        num_gpus=settings.get("num_gpus"),
        memory=settings.get("memory"),
        resources={
            **custom,
            **_implicit_resources(settings.get("cluster"), capacity),
        },
        object_store_bytes=capacity,
    )
    loop = Loop(new_poller(), WakeupFd(), time.monotonic(), boot_time)
    spill = settings.get("spill_directory")
    context = node_sockets.new_context()
    spilled = SpillStore(spill or os.path.join(directory, "spill"), shared=bool(spill))
    return NodeIO(
        node_id=process,
        secret=secret,
        random_bytes=os.urandom,
        clock=time.time,
        resources=detected,
        loop=loop,
        output_log=OutputLog(directory),
        segment=Segment.create(capacity, spilled.extents_path),
        spill=spilled,
        spill_thread=SpillThread(),
        local_tables=LocalTables(
            os.path.join(directory, "gcs"),
            node=process,
            durable=not is_embedded,
            resources=dict(detected.total),
            lineage_bytes_max=settings.get("lineage_bytes", LINEAGE_BYTES_MAX),
            in_cluster=settings.get("cluster") is not None,
        ),
        context=context,
        inbox=node_sockets.NodeRouter(context, node_sockets.ipc_endpoint(directory, "node")),
        peers=node_sockets.ProcessDealers(context, tokens.routing_id(secret, process)),
        open_workers=partial(
            WorkerPool, zygote, node=process, watch=loop.watch, unwatch=loop.unwatch
        ),
        listener=unix_stream.Listener(
            os.path.join(directory, "node.sock"), descriptor_reserve=ACCEPT_RESERVE
        ),
        journal_store=_open_journal_store(directory, settings),
        restart_jobs=None if is_embedded else partial(spawn_restart, directory),
    )


def _open_journal_store(directory: str, settings: dict[str, Any]) -> JournalStore | None:
    cluster = settings.get("cluster")
    if cluster is None:
        return None if settings.get("embedded") else JournalStore(directory)
    return JournalStore(directory) if Role(cluster.get("role", Role.NODE)) is Role.NODE else None


def _implicit_resources(cluster: dict[str, Any] | None, capacity: int) -> dict[str, float]:
    """Return the implicit resources of a Ray node: "node:ADDRESS", the head marker and the
    store."""
    if cluster is not None and Role(cluster.get("role", Role.NODE)) is not Role.NODE:
        return {}  # A remote driver's node runs no work.
    if cluster is None:
        return {STORE: capacity, "node:127.0.0.1": 1.0, "node:__internal_head__": 1.0}
    from zray.net.addresses import advertised, resolve_ip

    host = resolve_ip(cluster.get("host", "127.0.0.1"))
    address = advertised(host, 0, cluster.get("advertise"))
    node_resource = f"node:{address.removeprefix('tcp://').rpartition(':')[0].strip('[]')}"
    implicit = {STORE: capacity, node_resource: 1.0}
    return {**implicit, "node:__internal_head__": 1.0} if cluster.get("head") else implicit


def _write_report(node: Node, settings: dict[str, Any]) -> dict[str, Any]:
    """Write node.json, by which other programs find this node."""
    report = {
        "directory": node.directory,
        "pid": os.getpid(),
        "node": node.node_id.hex(),
        "started_at": node.started_at,
        "temporary": node.embedded or "parent" in settings,
        "role": node.role,
        "release": str(own_release()),
        "protocol": own_release().newest,
        "oldest_protocol": own_release().oldest,
        "snapshot": installation.snapshot_path(),
        "address": None if node.cluster is None else node.cluster.inbox.address,
    }
    with open(os.path.join(node.directory, "node.json"), "w") as file:
        json.dump(report, file)
    return report


def _tune_gc() -> None:
    """Run the cyclic garbage collector about a tenth as often as Python's default.

    The node's data is a tree, which reference counting frees. Scanning it took a third of the time
    to create 100,000 actors, and paused the node for half a second.
    """
    gc.freeze()  # Exclude the modules and everything else that is loaded so far.
    gc.set_threshold(_GC_THRESHOLD, 10, 10)


def _enter_cluster(node: Node, settings: dict[str, Any]) -> None:
    from zray.net.addresses import is_port_free
    from zray.net.curve import ClusterKeys
    from zray.store.lease_table import LeaseTable

    from .cluster import Cluster
    from .local_replica import LocalReplica

    keys = None if settings.get("keys") is None else ClusterKeys.load(settings["keys"])
    host = settings.get("host", "127.0.0.1")
    port = int(settings.get("port") or 0)
    if not port:
        # Reuse the last port, because other nodes look for a restarted node there, above all a
        # head.
        before = node_port.load(node.directory)
        port = before if is_port_free(host, before) else 0
        if port != before:
            _log.warning(
                f"this node's former port {before} is in use, so it takes another one. Nodes and"
                " drivers that know only the old address can't find it: give it a fixed --port"
            )
    key_role = Role(settings.get("key_role", node.role))
    io = _open_cluster_io(node, {**settings, "host": host, "port": port}, keys, key_role=key_role)
    cluster = Cluster(node, io, LeaseTable.create(), keys=keys, key_role=key_role)
    node.join(cluster)
    try:
        for directory in {node.directory, node.journal_directory}:
            node_port.save(directory, cluster.inbox.port)
    except OSError as error:
        _log.warning(f"started again, this node will have another port: {error}")
    if node.role is Role.NODE:
        cluster.gcs_service.local_replica = replica = LocalReplica(cluster)
        bootstraps = bool(settings.get("head")) and "initial_voters" not in settings
        if bootstraps or replica.is_wanted(default=bool(settings.get("voter"))):
            replica.start(bootstraps=bootstraps, wait=True)
            if "initial_voters" in settings:  # A rollback to another command must keep the quorum.
                replica.remember(is_wanted=True)
    for address in settings.get("join", ()):
        cluster.dial(address)


def _open_cluster_io(
    node: Node, settings: dict[str, Any], keys: ClusterKeys | None, *, key_role: Role
) -> ClusterIO:
    """Open the sockets and the transfer thread for talking to other nodes.

    Args:
        settings: ``host`` is the address to bind. ``port``, ``bulk_port`` and ``direct_port`` are 0
            for any free port. ``advertise`` and ``bulk_advertise`` are the "HOST" or "HOST:PORT" by
            which other nodes reach the first two. With ``outbound_only`` the node advertises none.
        keys: the cluster's keys, or None if the cluster is confined to this host.
        key_role: the role of the key that this node presents.
    """
    from zray.host.resources import detect_cpus
    from zray.net import addresses
    from zray.net.link_port import LinkPort
    from zray.net.link_routes import Routes
    from zray.net.peer_dealers import LINK_ZERO_COPY_BYTES_MIN, PeerDealers
    from zray.net.peer_inbox import PeerInbox
    from zray.net.peer_links import PeerLinks
    from zray.net.peer_router import PeerRouter
    from zray.net.relay_sender import RelaySender
    from zray.protocol.link_packets import outbound_only_address

    from .transfer.io_thread import TransferThread, default_lane_count

    host, context = settings["host"], node_sockets.new_context()
    node_sockets.start_zero_copy_threads()
    router = PeerRouter(
        context,
        keys,
        host=host,
        port=settings["port"],
        advertise=settings.get("advertise"),
        role=key_role,
    )
    is_encrypted = settings.get("encrypt_objects", True)
    bulk = TransferThread(
        node.store.segment,
        node.node_id + os.urandom(8),  # A new name for each incarnation.
        keys,
        budget_bytes=node.store.pulled_bytes_max,
        wake=node.loop.wakeup.set,
        host=host,
        port=settings.get("bulk_port", 0),
        role=key_role,
        has_links=True,
        lane_count=settings.get("transfer_lanes") or default_lane_count(detect_cpus()),
        plain_port=settings.get("plain_port", 0) if keys is not None and not is_encrypted else None,
    )
    own_host = router.address.removeprefix("tcp://").rpartition(":")[0]
    address = router.address
    bulk_address = addresses.advertised(own_host, bulk.port, settings.get("bulk_advertise"))
    if settings.get("outbound_only"):
        address = bulk_address = outbound_only_address(node.node_id)
    dealers = PeerDealers(
        context,
        node.node_id,
        keys,
        key_role,
        ipv6_names=":" in host,
        zero_copy_bytes_min=LINK_ZERO_COPY_BYTES_MIN,
    )
    routes = Routes(router, dealers, address, is_driver=node.role is not Role.NODE)
    links = PeerLinks(
        node.node_id,
        routes,
        has_transfer_connection=bulk.has_connection_from,
        is_gateway=node.role is Role.GATEWAY,
    )
    has_links = node.role is Role.NODE and settings.get("direct_links", True)
    return ClusterIO(
        context=context,
        inbox=PeerInbox(routes, links),
        links=links,
        deliveries=RelaySender(node.node_id, node.secret, encode(messages.Forwarded())),
        bulk=bulk,
        bulk_address=bulk_address,
        has_room_for_peer=has_room_for_peer,
        link_port=LinkPort(host, settings.get("direct_port", 0)) if has_links else None,
    )


def _report_ready(node: Node, report: dict[str, Any], ready_fd: int) -> None:
    if not _send_report(ready_fd, report):
        node.loop.stop("its driver has died")  # An embedded node is useless without its driver.


def _send_report(ready_fd: int, report: dict[str, Any]) -> bool:
    """Send the startup report to the parent. Return False if it no longer reads the pipe."""
    try:
        os.write(ready_fd, json.dumps(report).encode() + b"\n")
    except BrokenPipeError:
        return False
    finally:
        os.close(ready_fd)
    return True


def _last_line(directory: str) -> str:
    """Return the log's last line other than the start and end lines, formatted for an error."""
    with open(os.path.join(directory, "node.log"), errors="replace") as log:
        lines = [line for line in log.read().splitlines() if line]
    last = next((line for line in reversed(lines) if not _OWN_LINE.match(line)), None)
    if last is None:
        return ""
    last = truncated(last, _LAST_LINE_MAX, lambda: knobs.reached("_LAST_LINE_MAX"))
    return f", and its log ends with: {last}"


def _on_signal(node: Node, number: int) -> None:
    node.will_restart = False
    reason = f"signal {signal.Signals(number).name}"
    drain_s = (node.settings.get("cluster") or {}).get("drain_s", SIGTERM_DRAIN_S)
    is_planned = number == signal.SIGTERM and drain_s and node.role is Role.NODE
    # A drain would save nothing if the GCS stops with this node.
    if is_planned and node.cluster and not node.cluster.gcs_service.is_indispensable:
        node.cluster.draining.on_sigterm(drain_s)
    elif is_planned and not node.embedded:
        timeout_s = min(drain_s, _SIGTERM_CALLS_S)
        node.loop.call_from_thread(partial(node.planned_stops.stop_node, reason, timeout_s))
    else:
        node.loop.stop(reason, is_requested=True)
        node.loop.wakeup.set()
