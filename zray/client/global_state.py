"""init(), shutdown(), and the core worker of this process.

A process has at most one CoreWorker. In a driver, the first call that needs it calls init(); a
worker installs its own. Imports are deferred, so that zmq and numpy load only when needed.
"""

import atexit
import contextlib
import os
import sys
import threading
from collections.abc import Callable, KeysView, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from zray import errors
from zray.protocol import knobs
from zray.protocol.sizes import truncated
from zray.protocol.version import VERSION, own_release

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.script_modules import JobModules
    from zray.client.task_context import Execution
    from zray.launch.config import Resolved
    from zray.launch.nodes import OwnNode
    from zray.protocol.detached_jobs import JobContext

_lock = threading.RLock()
_runtime: CoreWorker | None = None
_forked: CoreWorker | None = None
"""In a forked child, the parent's core worker, which the child cannot use."""
_provisional: CoreWorker | None = None
"""The connection of a query that was made without a session. See runtime_for_query()."""
_node: OwnNode | None = None
session_options: _SessionOptions | None = None
"""The options of the last init(), with which an embedding program reconnects."""
_ENTRYPOINT_LEN_MAX = knobs.counts(500)
"""The length of a program's command line in the list of jobs."""
_HELLO_OVERHEAD_BYTES = 64 * 1024
"""The space that the handshake needs in addition to the arguments of init()."""
in_worker = False
in_stepper = False
"""Whether `zray-node replay` is running a call of an actor in this process."""
replay_step: Callable[[Callable[[], Any]], Any]
"""Returns the recorded outcome of a step in such a call."""
before_implicit_init: Callable[[], None] | None = None
"""Raises if a call without a session must not start one."""


def runtime_if_ready(adopts: bool = False) -> CoreWorker | None:
    """Return the core worker, or None before init(). `adopts` accepts a provisional connection."""
    return _adopt_provisional() if adopts else _runtime


def runtime() -> CoreWorker:
    """Return the core worker, calling init() if there is none."""
    current = _runtime or _adopt_provisional()
    if current is None:
        if _forked is not None:
            _forked.connection.check_usable()
        if before_implicit_init is not None:
            before_implicit_init()
        init()
        current = _runtime
        assert current is not None
    if current.connection.node_died is not None:
        current.connection.check_usable()
    return current


def runtime_for_query() -> CoreWorker:
    """Return a core worker for a read-only query, without beginning a session.

    Without a session, this connects as init() would, but the connection is provisional:
    is_initialized() stays false, and init() closes it and applies its own arguments. Any other
    call adopts it as the session, so the node ids that the query has returned stay valid.
    """
    global _provisional
    if _runtime is not None:
        return runtime()
    with _lock:
        had_session = _runtime is not None
        if _provisional is not None and _provisional.connection.node_died is None:
            return _provisional
        _close_provisional()
        current = runtime()
        if not had_session:
            _provisional = current
            set_runtime(None)
        return current


def _adopt_provisional() -> CoreWorker | None:
    """Make the provisional connection the session, if there is one, and return the session."""
    global _provisional
    if _provisional is None:
        return _runtime  # Without the lock, which shutdown() holds while it joins threads.
    with _lock:
        if (connection := _provisional) is not None:
            set_runtime(connection)
            _provisional = None
        return _runtime


def _close_provisional() -> None:
    if _provisional is not None:
        shutdown()


def execution() -> Execution | None:
    """Return the task or actor call that the calling thread or coroutine runs, if any."""
    if _runtime is None or _runtime.hooks.worker is None:
        return None
    return _runtime.hooks.worker.execution()


def set_runtime(current: CoreWorker | None) -> None:
    """Install the core worker of this process."""
    global _runtime
    _runtime = current
    if current is not None:
        from zray import refs
        from zray.serialization import sources

        refs.set_current(runtime)
        sources.set_current(runtime_if_ready)


def _after_fork_in_child() -> None:
    """Drop the parent's session in a forked child, above all its control channel."""
    global _runtime, _forked, _node, _lock
    _lock = threading.RLock()
    _adopt_provisional()
    if _runtime is not None:
        _forked, _runtime = _runtime, None
        _node = None
        _forked.after_fork()


os.register_at_fork(after_in_child=_after_fork_in_child)


def is_initialized() -> bool:
    """Return whether this process is connected to a node."""
    current = _runtime
    return (
        current is not None
        and not current.connection.closed
        and current.connection.node_died is None
    )


def _entrypoint() -> str:
    command = " ".join(getattr(sys, "argv", ()))
    return truncated(command, _ENTRYPOINT_LEN_MAX, lambda: knobs.reached("_ENTRYPOINT_LEN_MAX"))


def connect(
    directory: str,
    *,
    namespace: str | None = None,
    log_to_driver: bool = True,
    errors_to_driver: bool = True,
    env_vars: dict[str, str] | None = None,
    details: dict[str, Any] | None = None,
    has_thread: bool = True,
) -> CoreWorker:
    """Connect this process as a driver to the node in ``directory``.

    If ``has_thread`` is false, no I/O thread starts and the caller drives the session
    (zray/embedding).
    """
    from zray.client.core_worker import CoreWorker as Runtime_
    from zray.host import installation
    from zray.host.node_directory import new_process_id, read_report
    from zray.host.node_release import refuse_other_release
    from zray.host.paths import import_paths, printable
    from zray.protocol.limits import HELLO_BYTES_MAX
    from zray.protocol.sizes import check_size
    from zray.serialization import sys_path

    refuse_other_release(directory)
    process = new_process_id(directory)
    report = read_report(directory)
    is_same_release = report.get("release") == str(own_release())
    installation.use_snapshot(report.get("snapshot", "") if is_same_release else "")
    if report.get("role") == "gateway":
        from zray.client.gateway import GatewayCoreWorker as Runtime_
    entrypoint = printable(_entrypoint())
    # An embedding program serves other jobs, which could not guess a per-job namespace.
    namespace = namespace or (f"job-{process.hex()}" if has_thread else "default")
    hello_fields = [namespace, env_vars or {}, sys.path]
    description = "the data sent by init() (namespace, runtime_env and sys.path)"
    check_size(
        description,
        hello_fields,
        HELLO_BYTES_MAX - _HELLO_OVERHEAD_BYTES,
        instead="put() the data instead",
        on_exceeded=lambda: knobs.reached("HELLO_BYTES_MAX"),
    )
    core_worker = Runtime_(
        directory,
        process,
        "driver",
        {
            "entrypoint": entrypoint,
            "namespace": namespace,
            "log": log_to_driver,
            "errors": errors_to_driver,
            **import_paths(),
            "env_vars": env_vars or {},
            "drives_itself": not has_thread,
            **(details or {}),
        },
    )
    sys_path.record_initial()
    core_worker.job.namespace = namespace
    core_worker.job.member = core_worker.connection.welcome.get("member", "")
    core_worker.job.env_vars = env_vars or {}
    core_worker.error_log.is_enabled = errors_to_driver
    if not has_thread:
        core_worker.error_log.write = _log_errors
    from zray.client import code_holders, driver_logs
    from zray.client.debug_state import install

    install(core_worker)
    code_holders.install(core_worker)
    core_worker.connection.control_handlers.update(driver_logs.control_handlers(core_worker.job))
    if has_thread:
        core_worker.start()
    return core_worker


def _log_errors(lines: list[str]) -> None:
    import logging

    logging.getLogger("zray").error("\n".join(lines))


class _SessionOptions(NamedTuple):
    """The resolved options of init(). `explicit` has the node settings given in the code."""

    settings: Resolved
    explicit: dict[str, Any]
    job_env: dict[str, Any]
    has_thread: bool

    def connect(self, directory: str, namespace: str | None) -> CoreWorker:
        from zray.launch import preflight
        from zray.protocol.detached_jobs import default_namespace

        job = _detached_job(directory)
        if job is not None and self.has_thread:
            namespace = namespace or default_namespace(job.job_id)
        details: dict[str, Any] = {} if job is None else {"parent_job": job.job_id}
        if (modules := self.modules_for(directory)) is not None:
            details["script_modules"] = modules.record
        with preflight.explain_os_errors():
            core_worker = connect(
                directory,
                namespace=namespace,
                log_to_driver=self.settings.values.get("log_to_driver", True),
                errors_to_driver=self.settings.values.get("errors_to_driver", True),
                env_vars=self.job_env.get("env_vars"),
                details=details,
                has_thread=self.has_thread,
            )
        if modules is not None:
            modules.start(core_worker)
        return core_worker

    def modules_for(self, directory: str) -> JobModules | None:
        """Return the job's modules, unless the node in `directory` is a gateway, without code."""
        from zray.client.script_modules import JobModules
        from zray.host.node_directory import read_report

        report = read_report(directory)
        if report.get("role") == "gateway":
            return None
        is_sent = bool(report.get("address")) and self.settings.values.get("send_modules", True)
        return JobModules(self.job_env, takes_snapshots=is_sent)


def _detached_job(directory: str | None) -> JobContext | None:
    """Return the detached job of this process, if it has one and connects to that job's node."""
    from zray.protocol.detached_jobs import JobContext

    job = JobContext.of(os.environ)
    return job if job is not None and job.directory == directory else None


class Context:
    """The result of init(): the node's details, and a context manager that calls shutdown()."""

    def __init__(self, address: str, node_id: str, resources: dict[str, float]) -> None:
        self.address = address
        self.node_id = node_id
        self.resources = resources
        self.python_version = sys.version.split()[0]
        self.ray_version = VERSION
        """zray's version, under the name that Ray programs print."""
        self.ray_commit = ""
        self.dashboard_url = ""
        """Always empty. It exists because Ray programs print it."""
        addresses = (name.removeprefix("node:") for name in resources if name.startswith("node:"))
        ip_address = next(
            (candidate for candidate in addresses if candidate != "__internal_head__"), "127.0.0.1"
        )
        self.address_info = {
            "node_ip_address": ip_address,
            "address": address,
            "gcs_address": address,
            "node_id": node_id,
            "session_dir": address,
            "webui_url": "",
        }

    def __enter__(self) -> Context:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        _record_failure(error)
        shutdown()

    def disconnect(self) -> None:
        """Call zray.shutdown()."""
        shutdown()

    def __getitem__(self, key: str) -> str:
        return self.address_info[key]

    def __contains__(self, key: object) -> bool:
        return key in self.address_info

    def keys(self) -> KeysView[str]:
        """Return the keys of ``address_info``."""
        return self.address_info.keys()

    def get(self, key: str, default: str | None = None) -> str | None:
        """Return an entry of ``address_info``, or the default."""
        return self.address_info.get(key, default)

    def __repr__(self) -> str:
        return f"<zray at {self.address}, node {self.node_id}>"


def init(
    address: str | None = None,
    *,
    num_cpus: float | None = None,
    num_gpus: float | None = None,
    memory: int | None = None,
    resources: dict[str, float] | None = None,
    object_store_memory: int | None = None,
    namespace: str | None = None,
    ignore_reinit_error: bool = False,
    log_to_driver: bool | None = None,
    errors_to_driver: bool | None = None,
    spill_directory: str | None = None,
    runtime_env: dict[str, Any] | None = None,
    logging_level: int | str | None = None,
    labels: dict[str, str] | None = None,
    keys: str | None = None,
    preload: Sequence[str] | None = None,
    send_modules: bool | None = None,
    _temp_dir: str | None = None,
    **others: Any,
) -> Context:
    """Connect to a running node, or start an embedded node that exits with this program.

    Omitted settings come from ZRAY_* variables, then from files (docs/reference/settings.md).

    Args:
        address: "local" starts an embedded node. "auto" finds the newest node of `zray-node start`.
            "zray://HOST:PORT" reaches a remote cluster. Any other string is a node's directory. The
            default is "auto" if such a node runs and no node setting is passed, else "local".
        num_cpus: the node's number of CPUs. The default follows the cgroup and the CPU affinity.
        num_gpus: the node's number of GPUs. They are detected by default.
        memory: the node's "memory" resource in bytes. The default follows the cgroup.
        resources: the node's custom resources, as a mapping from name to amount.
        object_store_memory: the size of the object store in bytes. The default is 30 % of memory.
        namespace: the namespace of this job's named actors. By default the job gets its own.
        ignore_reinit_error: if true, a second init() returns the existing context.
        log_to_driver: whether to print the output of workers. The default is true.
        errors_to_driver: whether to print unhandled errors and endless waits. The default is true.
        spill_directory: the directory for spilled objects. The default is the node's directory.
        runtime_env: the default environment of tasks and actors (docs/guides/environments.md).
        logging_level: the level of this process's "zray" logger. INFO shows which node is used.
        labels: the embedded node's labels, as a mapping from name to value.
        keys: the key directory for zray://, or "none" for no keys. The default is ~/.zray/cluster.
        preload: modules that each node imports once for all workers (docs/guides/environments.md).
        send_modules: whether the workers of a cluster get a snapshot of your modules.
            The default is true.
        _temp_dir: the parent of the node's directory. Keep it short: it holds Unix sockets.
        others: logging_config and job_config; lineage_bytes and lineage_copies for an embedded
            node; driver_host, driver_port, driver_bulk_port and driver_advertise, by which nodes
            reach a zray:// driver; and Ray's other options, if their values have no effect.

    Raises:
        OptionError: an option is invalid or not supported, or this process is already connected.
        NodeStartError: there is no node at the address, or it fails to start or rejects the driver.
        SecurityError: the keys are missing, or other users can read them.
    """
    node_args: dict[str, Any] = {"num_cpus": num_cpus, "num_gpus": num_gpus, "memory": memory}
    node_args |= {"resources": resources, "object_store_memory": object_store_memory}
    node_args |= {"spill_directory": spill_directory, "labels": labels}
    driver_args: dict[str, Any] = {"address": address, "namespace": namespace, "keys": keys}
    driver_args |= {"log_to_driver": log_to_driver, "errors_to_driver": errors_to_driver}
    driver_args |= {"preload": preload, "send_modules": send_modules}
    with _lock:
        _close_provisional()
        if not _has_live_session():
            return _init(node_args, driver_args, runtime_env, logging_level, _temp_dir, others)
        if ignore_reinit_error or in_worker:
            return _context()
    raise _session_exists_error(is_embedding=not others.get("_has_thread", True))


def _has_live_session() -> bool:
    """Return whether this process has a usable session, and clean up one whose node has died.

    The death is recorded first, so that threads waiting in the old session get NodeDiedError.
    """
    if _runtime is not None and _runtime.hooks.embedding and _runtime.hooks.embedding.reconnects:
        return True  # A library's init() must not replace it with a private node.
    if _runtime is not None and not in_worker and not _is_node_alive(_runtime):
        _runtime.connection.node_died = _runtime.connection.node_died or "its process ended"
        shutdown()
    return is_initialized()


def _is_node_alive(current: CoreWorker) -> bool:
    """Return whether the node is running, even if the connection has not yet noticed its exit."""
    if not is_initialized() or (_node is not None and _node.process.poll() is not None):
        return False
    from zray.launch import nodes

    return nodes.is_node_alive(current.connection.directory)


def _session_exists_error(*, is_embedding: bool) -> errors.SessionExistsError:
    if not is_embedding:
        advice = "call zray.shutdown() first, or pass ignore_reinit_error=True to zray.init()"
    elif _runtime is not None and _runtime.hooks.embedding is not None:
        advice = "use the result of the first zray.embed(), or close it"
    else:
        advice = (
            "zray.embed() takes the place of zray.init(), and accepts its arguments. Remove that"
            " call, and call zray.embed() before any .remote() or KeyedActors, which would open a"
            " session too"
        )
    return errors.SessionExistsError(
        f"this process has a session already, of zray.init() or zray.embed(): {advice}",
        option="address",
    )


def _init(
    node_settings: dict[str, Any],
    driver_settings: dict[str, Any],
    runtime_env: dict[str, Any] | None,
    logging_level: int | str | None,
    temp_dir: str | None,
    others: dict[str, Any],
) -> Context:
    global _forked, _node, session_options
    import logging

    from zray.launch import config, discovery, nodes, preflight
    from zray.protocol.runtime_env import LOGGING, PRELOAD

    others = config.translate_ray_names(others)
    runtime_env, namespace = config.apply_job_config(
        others, runtime_env, driver_settings["namespace"]
    )
    driver_settings["namespace"] = namespace
    logging_config = others.pop("logging_config", None)
    # zray.embed() passes False: its caller drives the session and closes it.
    has_thread = others.pop("_has_thread", True)
    preflight.prepare(threads=has_thread)
    node_settings |= {name: others.pop(name) for name in config.NODE_SETTINGS if name in others}
    driver_settings |= {name: others.pop(name, None) for name in config.REMOTE_DRIVER_SETTINGS}
    level = config.logging_level(logging_level)
    config.refuse_unsupported(others)
    job_env = config.session_env(runtime_env)
    settings = config.resolve({**driver_settings, **node_settings})
    log = logging.getLogger("zray")
    if level is not None:
        log.setLevel(level)
    if logging_config is not None:
        job_env = {**job_env, LOGGING: logging_config.apply()}
    _forked = None
    explicit = node_settings | {"_temp_dir": temp_dir}
    choice = discovery.choose_node(settings, explicit)
    # Frameworks set the root logger to INFO, which is no request for zray's messages.
    log.log(logging.INFO if log.level else logging.DEBUG, "this driver uses %s", choice.reason)
    if warning := discovery.private_node_warning(settings, choice):
        log.warning("zray: %s", warning)
    directory = choice.directory
    is_embedded = directory is None and "cluster" not in choice.settings
    job_env = config.inherit_job_env(job_env, directory, os.environ, is_embedded=is_embedded)
    if modules := [*settings.values.get(PRELOAD, ()), *job_env.get(PRELOAD, ())]:
        job_env = {**job_env, PRELOAD: list(dict.fromkeys(modules))}
    options = _SessionOptions(settings, explicit, job_env, has_thread)
    try:
        if directory is None:
            _node = nodes.OwnNode(choice.settings, temp_dir)
            directory = _node.directory
        core_worker = options.connect(directory, settings.values.get("namespace"))
    except BaseException:
        if (node := release_own_node()) is not None:
            node.stop(terminate=True)  # The node would keep waiting for its driver.
        raise
    session_options = options
    set_runtime(core_worker)
    if job_env.keys() - {"env_vars"}:
        _upload_runtime_env(core_worker, job_env)
    if not is_embedded:
        from zray.launch.package_check import warn_of_other_versions

        warn_of_other_versions(core_worker, job_env)
    atexit.register(_at_exit if has_thread else _hand_over_at_exit)
    if (processes := sys.modules.get("multiprocessing")) and processes.parent_process():
        from multiprocessing.util import Finalize

        Finalize(None, _hand_over_at_exit, exitpriority=0)  # A forked child skips atexit.
    return _context()


def _upload_runtime_env(core_worker: CoreWorker, job_env: dict[str, Any]) -> None:
    """Upload the job's runtime_env, and shut down if that fails."""
    from zray.client.runtime_env import set_job_env

    try:
        set_job_env(core_worker, job_env)
    except BaseException:
        shutdown()
        raise


def release_own_node() -> OwnNode | None:
    """Return the session's embedded node, if any. The caller must stop it."""
    global _node
    node, _node = _node, None
    return node


def replace_session(current: CoreWorker, node: OwnNode | None) -> None:
    """Install a new session in place of a lost one. No call in between can start a node."""
    global _node
    _node = node
    set_runtime(current)


def _context() -> Context:
    current = runtime()
    totals = {
        name: amount / 10000 for name, amount in current.connection.welcome["resources"].items()
    }
    return Context(current.connection.directory, current.connection.node.hex(), totals)


def _at_exit() -> None:
    from zray.client import thread_futures

    if not hasattr(sys, "ps1"):  # At an interactive prompt, the last error did not end the program.
        _record_failure(getattr(sys, "last_value", None))
        if _runtime is not None:
            _runtime.job.is_exiting = True
    thread_futures.on_program_exit()
    with contextlib.suppress(KeyboardInterrupt):  # It has ended a wait, which has said so.
        shutdown()


def _hand_over_at_exit() -> None:
    """Hand over the calls of a session that stays open, because later exit hooks may use it."""
    if (current := _runtime) is not None and is_initialized():
        with contextlib.suppress(KeyboardInterrupt):
            current.hand_over(node_ends=_node is not None)
            current.log_unretrieved()
    elif current is not None and current.connection.pid == os.getpid():
        current.log_dropped_errors()


def _record_failure(error: BaseException | None) -> None:
    """Mark the job as failed if the program is exiting with this error."""
    if _runtime is not None and error is not None:
        _runtime.job.failed = not isinstance(error, SystemExit) or error.code not in (None, 0)


def shutdown() -> None:
    """Disconnect from the node. An embedded node is stopped, with all its processes.

    Unanswered calls to actors that outlive this program are first handed over to a node, which
    delivers them. It is safe to call this function more than once.
    """
    loop = None if _runtime is None else _runtime.hooks.reader_loop
    if loop is not None:
        loop.before_shutdown()  # Its callbacks need the session, and must not run under the lock.
    with _lock:
        current, reports_exit = _adopt_provisional(), False
        if current is not None and is_initialized():
            current.deferred.finish()  # Run after shutdown, these calls would start a new session.
            # A remote driver's node stays to report this process's exit status to the cluster.
            reports_exit = current.job.is_exiting and current.is_remote_driver
        set_runtime(None)
        try:
            if current is not None:
                current.close(node_ends=_node is not None)
        finally:
            if current is not None:
                from zray.client import thread_futures

                thread_futures.close()
            if (node := release_own_node()) is not None:
                node.stop(wait=not reports_exit)
            atexit.unregister(_at_exit)
            atexit.unregister(_hand_over_at_exit)
