"""The session of this process: init(), shutdown(), and its runtime in between.

What    One current Runtime per process; the first call that needs it starts an embedded node.
        A worker sets its own.
Never   imports what uses the runtime, nor zmq or numpy before they are needed.
"""

from __future__ import annotations

import atexit
import importlib
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import KeysView
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.protocol.version import VERSION

if TYPE_CHECKING:
    from zray.client.core_worker import Runtime
    from zray.client.task_context import Execution

_lock = threading.RLock()
_runtime: Runtime | None = None
_forked: Runtime | None = None
"""In a forked child: the session of its parent, which can't be used here."""
_node: subprocess.Popen[bytes] | None = None
_directory: str | None = None
_HELLO_REST_BYTES = 64 * 1024
"""Of a greeting: what is in it beside what init() was given."""
in_worker = False


def runtime_if_ready() -> Runtime | None:
    """Return the current runtime without starting one."""
    return _runtime


def runtime() -> Runtime:
    """Return the current runtime, starting an embedded node where there is none."""
    current = _runtime
    if current is None:
        if _forked is not None:
            _forked.connection.check_usable()
        init()
        current = _runtime
        assert current is not None
    if current.connection.node_died is not None:
        current.connection.check_usable()
    return current


def execution() -> Execution | None:
    """Return what the calling thread or coroutine is part of; None where no task or call runs."""
    if _runtime is None or _runtime.hooks.execution is None:
        return None
    return _runtime.hooks.execution()


def set_runtime(current: Runtime | None) -> None:
    """Install the runtime of this process (workers, tests)."""
    global _runtime
    _runtime = current
    if current is not None:
        from zray import refs
        from zray.serialization import sources

        refs.set_current(runtime)
        sources.set_current(runtime_if_ready)


def _forget_in_child() -> None:
    """After a fork, in the child: what it inherited is its parent's, the lifeline above all."""
    global _runtime, _forked, _node, _directory, _lock
    _lock = threading.RLock()
    if _runtime is not None:
        _forked, _runtime = _runtime, None
        _node, _directory = None, None
        _forked.after_fork()


os.register_at_fork(after_in_child=_forget_in_child)


def is_initialized() -> bool:
    """Return whether this process is connected to a node."""
    current = _runtime
    return (
        current is not None
        and not current.connection.closed
        and current.connection.node_died is None
    )


def connect(
    directory: str,
    *,
    namespace: str | None = None,
    log_to_driver: bool = True,
    errors_to_driver: bool = True,
    env_vars: dict[str, str] | None = None,
    details: dict[str, Any] | None = None,
    has_thread: bool = True,
) -> Runtime:
    """Connect this process as a driver to the node in ``directory``.

    Without a thread of ours the caller drives the session: see zray/embedding.
    """
    from zray.client.core_worker import Runtime as Runtime_
    from zray.host.node_directory import new_process, report
    from zray.host.node_release import refuse_other_release
    from zray.host.paths import shown
    from zray.launch.preflight import require_gil
    from zray.protocol.limits import HELLO_BYTES_MAX
    from zray.protocol.sizes import check_size
    from zray.serialization import sys_path

    require_gil()
    refuse_other_release(directory)
    process = new_process(directory)
    if report(directory).get("role") == "gateway":
        from zray.client.gateway import GatewayRuntime as Runtime_
    entry = shown(" ".join(getattr(sys, "argv", ()))[:500])
    # What a program serves is for others, who would have to know the name of its job.
    namespace = namespace or (f"job-{process.hex()}" if has_thread else "default")
    given = [namespace, env_vars or {}, sys.path]
    text = "what init() is given (namespace, runtime_env), with sys.path,"
    check_size(text, given, HELLO_BYTES_MAX - _HELLO_REST_BYTES, instead="put() the data instead")
    made = Runtime_(
        directory,
        process,
        "driver",
        {
            "entrypoint": entry,
            "namespace": namespace,
            "log": log_to_driver,
            "errors": errors_to_driver,
            **_places(),
            "env_vars": env_vars or {},
            "drives_itself": not has_thread,
            **(details or {}),
        },
    )
    sys_path.begin()
    made.job.namespace = namespace
    made.job.env_vars = env_vars or {}
    made.error_log.is_on = errors_to_driver
    from zray.client import driver_logs
    from zray.client.debug_state import install

    install(made)
    made.connection.control_handlers.update(driver_logs.driver_rules())
    if has_thread:
        made.start()
    return made


def _places() -> dict[str, Any]:
    """Return where workers find this program's modules and files."""
    from zray.host.paths import portable

    try:
        folder = os.getcwd()
    except FileNotFoundError:  # It was removed. Nothing can be imported from it either.
        absolute = [entry for entry in sys.path if os.path.isabs(entry)]
        return {"path": list(map(portable, absolute)), "cwd": None}
    # As the interpreter reads it: "" and relative entries are below the current directory.
    path = [portable(os.path.join(folder, entry)) for entry in sys.path]
    return {"path": path, "cwd": portable(folder)}


class Context:
    """What init() returns: where the node is. A context manager that shuts zray down."""

    def __init__(self, address: str, node_id: str, resources: dict[str, float]) -> None:
        self.address = address
        self.node_id = node_id
        self.resources = resources
        self.python_version = sys.version.split()[0]
        self.ray_version = VERSION
        """Of zray: what Ray's programs print."""
        self.ray_commit = ""
        self.dashboard_url = ""
        """Ray's programs print it; `zray-node status` tells what a dashboard would."""
        places = (name.removeprefix("node:") for name in resources if name.startswith("node:"))
        own = next((place for place in places if place != "__internal_head__"), "127.0.0.1")
        self.address_info = {
            "node_ip_address": own,
            "address": address,
            "gcs_address": address,
            "node_id": node_id,
            "session_dir": address,
            "webui_url": "",
        }

    def __enter__(self) -> Context:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        _note_failure(error)
        shutdown()

    def disconnect(self) -> None:
        """Shut zray down."""
        shutdown()

    def __getitem__(self, key: str) -> str:
        return self.address_info[key]

    def __contains__(self, key: object) -> bool:
        return key in self.address_info

    def keys(self) -> KeysView[str]:
        """Return what can be looked up."""
        return self.address_info.keys()

    def get(self, key: str, default: str | None = None) -> str | None:
        """Return what can be looked up, or else the default."""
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
    _temp_dir: str | None = None,
    **others: Any,
) -> Context:
    """Connect to a node, or start one inside this program's life.

    What is not given here comes from ZRAY_* variables, then from files: see configure.md.

    Args:
        address: "zray://HOST:PORT" is the cluster of the node there; "local" starts an embedded
            node that ends with this process; "auto" is the last one that ``zray-node start`` has
            started and that runs; else a node's directory. None is "auto" where such a node runs
            and nothing of a node is given here, such as num_cpus; else it is "local".
        num_cpus: CPUs the node offers; None: what the cgroup and affinity allow.
        num_gpus: GPUs the node offers; None: those found.
        memory: bytes offered as resource "memory"; None: what the cgroup allows.
        resources: custom resources, name to amount.
        object_store_memory: bytes of shared memory for objects; None: 30 % of memory.
        namespace: where this driver's named actors live; None: one of its own.
        ignore_reinit_error: a second init() returns the first one's context.
        log_to_driver: print what workers print; None: yes.
        errors_to_driver: print errors nobody asked for, and waits that can't end; None: yes.
        spill_directory: where objects go when the store is full; None: the node's directory.
        runtime_env: what tasks and actors have around them: see docs/how-to/environments.md.
        logging_level: level of the logger "zray" in this process; INFO tells what was chosen.
        labels: what the embedded node is called by, name to value.
        keys: folder of the keys for zray://; None: ~/.zray/cluster; "none": it has no keys.
        _temp_dir: folder for the node's directory; a short path, since sockets lie in it.
        others: driver_host, driver_port, driver_bulk_port and driver_advertise, how nodes reach a
            driver at zray://; lineage_bytes and lineage_copies of a node started here; a
            logging_config and a job_config; options of Ray's init() that ask for nothing.

    Raises:
        OptionError: an option that zray does not honour.
        NodeStartError: none at the address, or it does not come up, or lets this driver in.
        SecurityError: there are no keys, or others can read them.
    """
    of_node = {
        "num_cpus": num_cpus,
        "num_gpus": num_gpus,
        "memory": memory,
        "resources": resources,
        "object_store_memory": object_store_memory,
        "spill_directory": spill_directory,
        "labels": labels,
    }
    of_driver = {"address": address, "namespace": namespace, "log_to_driver": log_to_driver}
    with _lock:
        if not _has_living_session():
            of_driver |= {"keys": keys, "errors_to_driver": errors_to_driver}
            return _init(of_node, of_driver, runtime_env, logging_level, _temp_dir, others)
        if ignore_reinit_error or in_worker:
            return _context()
    raise _was_called_before()


def _has_living_session() -> bool:
    """Return whether there is one; of one whose node has died no thread, file or folder stays.

    Who waits in it is to hear of that death, though we may be the first to notice.
    """
    if _runtime is not None and not in_worker and not _node_lives(_runtime):
        _runtime.connection.node_died = _runtime.connection.node_died or "its process ended"
        shutdown()
    return is_initialized()


def _node_lives(current: Runtime) -> bool:
    """Return whether a session's node is there, though nobody may have noticed its end yet."""
    if not is_initialized() or (_node is not None and _node.poll() is not None):
        return False
    from zray.launch import nodes

    return nodes.node_lives(current.connection.directory)


def _was_called_before() -> errors.SessionExistsError:
    return errors.SessionExistsError(
        "this process has a session already, of zray.init() or zray.embed(): call zray.shutdown()"
        " first, or pass ignore_reinit_error=True to zray.init()",
        option="address",
    )


def _init(
    of_node: dict[str, Any],
    of_driver: dict[str, Any],
    runtime_env: dict[str, Any] | None,
    logging_level: int | str | None,
    base: str | None,
    others: dict[str, Any],
) -> Context:
    global _forked
    import logging

    from zray.launch import config, discovery, preflight
    from zray.protocol.runtime_env import LOGGING

    others = config.as_named_here(others)
    runtime_env, namespace = config.of_job(others, runtime_env, of_driver["namespace"])
    of_driver["namespace"] = namespace
    logs_as = others.pop("logging_config", None)
    # False from zray.embed(), whose caller drives the session and ends it.
    has_thread = others.pop("_has_thread", True)
    preflight.prepare(threads=has_thread)
    of_node |= {name: others.pop(name) for name in config.NODE_SETTINGS if name in others}
    of_driver |= {name: others.pop(name, None) for name in config.OF_DRIVER_ELSEWHERE}
    config.refuse_unsupported(others)
    around = config.session_env(runtime_env)
    settings = config.resolve({**of_driver, **of_node})
    log = logging.getLogger("zray")
    if logging_level is not None:
        log.setLevel(logging_level)
    if logs_as is not None:
        around = {**around, LOGGING: logs_as.apply()}
    _forked = None
    place = discovery.find(settings, {**of_node, "_temp_dir": base})
    log.info("this driver uses %s", place.why)
    where = place.directory or _start_node(place.settings, base)
    try:
        with preflight.refusals_told():
            made = connect(
                where,
                namespace=settings.values.get("namespace"),
                log_to_driver=settings.values.get("log_to_driver", True),
                errors_to_driver=settings.values.get("errors_to_driver", True),
                env_vars=around.get("env_vars"),
                has_thread=has_thread,
            )
    except BaseException:
        if _node is not None:
            _node.terminate()  # It waits for a driver that does not come.
        _end_node()
        raise
    set_runtime(made)
    if around.keys() - {"env_vars"}:
        _send(made, around)
    if has_thread:
        atexit.register(_program_ends)
    return _context()


def _send(made: Runtime, around: dict[str, Any]) -> None:
    """Send what tasks and actors are to have around them; end the session where that fails."""
    from zray.client.runtime_env import variables_of

    try:
        made.job.env_vars = variables_of(made, around)
    except BaseException:
        shutdown()
        raise


def _start_node(settings: dict[str, Any], base: str | None) -> str:
    """Start an embedded node; returns its directory."""
    global _node, _directory
    from zray.launch import nodes

    where = _directory = nodes.new_directory(base)
    try:
        # What connect() will import takes a third as long as the node takes to start.
        _node = nodes.launch_node(
            where,
            {**settings, "embedded": True, "parent": os.getpid()},
            meanwhile=lambda: importlib.import_module("zray.client.core_worker"),
        )
    except BaseException:
        shutil.rmtree(where, ignore_errors=True)
        _directory = None
        raise
    return where


def _context() -> Context:
    current = runtime()
    totals = {
        name: amount / 10000 for name, amount in current.connection.welcome["resources"].items()
    }
    return Context(current.connection.directory, current.connection.node.hex(), totals)


def _program_ends() -> None:
    from zray.client import thread_futures

    if not hasattr(sys, "ps1"):  # At a prompt the last error need not be the end of anything.
        _note_failure(getattr(sys, "last_value", None))
        if _runtime is not None and not _runtime.job.failed:
            _runtime.job.failed = None  # After sys.exit() only its status tells.
    thread_futures.program_ends()
    shutdown()


def _note_failure(error: BaseException | None) -> None:
    """Have the list of jobs say that this program has failed, if it ends with this error."""
    if _runtime is not None and error is not None:
        _runtime.job.failed = not isinstance(error, SystemExit) or error.code not in (None, 0)


def shutdown() -> None:
    """Disconnect; end the embedded node and all its processes. Safe to call twice."""
    with _lock:
        current = _runtime
        if current is not None and is_initialized():
            current.deferred.finish()  # Later these calls would begin a session of their own.
        set_runtime(None)
        if current is not None:
            current.close(node_ends=_node is not None)
            from zray.client import thread_futures

            thread_futures.close()
        _end_node()
        atexit.unregister(_program_ends)


def _end_node() -> None:
    global _node, _directory
    process, directory = _node, _directory
    _node, _directory = None, None
    if process is not None:
        # The node ends by itself when its driver's lifeline closes.
        try:
            process.wait(5.0)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
    if directory is not None:
        shutil.rmtree(directory, ignore_errors=True)
