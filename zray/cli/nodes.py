"""`zray-node start`, `stop` and `run`."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Mapping, Sequence
from types import FrameType
from typing import TYPE_CHECKING, Any, NoReturn

from zray import errors
from zray.alias.activation import add_to_python_path
from zray.cli import join
from zray.cli import restore as new_cluster
from zray.cli.cleanup import node_directories
from zray.host import node_directory, state_directory
from zray.host.descendants import is_alive
from zray.host.node_release import other_release
from zray.host.paths import to_portable
from zray.jobs import driver_env
from zray.launch import config, discovery, node_address
from zray.protocol.autoscaling import EPHEMERAL_LABEL
from zray.protocol.limits import SHUTDOWN_GRACE_S
from zray.protocol.runtime_env import PRELOAD, PRELOAD_PATH
from zray.protocol.units import MEMORY, STORE

if TYPE_CHECKING:
    from zray.launch.admin_client import AdminClient

_STOP_TIMEOUT_S = SHUTDOWN_GRACE_S + 10.0
_FORCE_AFTER_S = 3.0
"""A responsive node flushes its tables in less time than this."""
_QUIET_STOP_S = 1.0
"""A stop that takes longer than this prints what it waits for."""
_POLL_S = 0.01
_GATEWAY = re.compile(r"(.*/)?(zray-node|zray/cli/__main__\.py) gateway ")
"""Matches the command line of a gateway, which reconnects to a restarted node."""


class NoNodeError(errors.NodeStartError):
    """No node is running in the selected directory. The user must start one."""


def selected_directory(directory: str | None) -> str:
    """Return the directory that a command refers to, whether or not a node runs in it.

    The order of precedence is --dir, the configured address, the last node started, and the default
    directory.
    """
    if directory is not None:
        return os.path.abspath(directory)
    address = config.resolve({}).values.get("address")
    if isinstance(address, str) and address not in ("auto", "local"):
        return _directory_for_address(address)
    return node_address.last_started() or node_directory.default_directory()


def _directory_for_address(address: str) -> str:
    joins = node_address.cluster_endpoints(address)
    if joins is None:
        return os.path.abspath(address)
    directory = discovery.local_member(joins)
    if directory is None:
        raise NoNodeError(
            f"no node of the cluster at {address} runs on this machine: run the command on"
            " a machine that has one, or name a node of yours with --dir"
        )
    return directory


def running_directory(directory: str | None) -> str:
    """Return the directory that a command refers to. Raise NoNodeError if no node runs in it."""
    path = selected_directory(directory)
    node_address.check_accessible(path)
    if node_directory.running_pid(path) is None:
        note = " (the last one there has ended)" if node_directory.has_hosted_node(path) else ""
        others = other_nodes_hint() if directory is None else ""
        raise NoNodeError(f"no node runs in {path}{note}: start one with `zray-node start`{others}")
    node_directory.check_private(path)
    return path


def _running_directories() -> list[str]:
    return [path for path in node_directories() if node_directory.running_pid(path) is not None]


def other_nodes_hint() -> str:
    """Return a hint about other running nodes, such as the embedded nodes of programs."""
    options = [f"--dir {shlex.quote(path)}{_program_note(path)}" for path in _running_directories()]
    if not options:
        return ""
    separator = "\n  " if len(options) > 1 else " "
    return separator.join((", or name that of a program:", *options))


def _program_note(path: str) -> str:
    """Return " (COMMAND)" for the program that has started a temporary node, or ""."""
    import psutil

    with contextlib.suppress(psutil.Error, errors.NodeStartError):
        report = node_directory.read_report(path)
        if report.get("temporary") and (parent := psutil.Process(report["pid"]).parent()):
            python, *arguments = parent.cmdline() or [""]
            command = " ".join((os.path.basename(python), *arguments))
            return f" (pid {parent.pid}: {textwrap.shorten(command, 60, placeholder=' …')})"
    return ""


def program_directory() -> str | None:
    """Return the directory of the only running node, if no persistent node is expected.

    A command that changes nothing uses it in place of the default node, and this function says so
    on stderr. A persistent node that has died stays the default, so that its owner notices.
    """
    if config.resolve({}).values.get("address", "local") != "local" or node_address.last_started():
        return None
    paths = _running_directories()
    if len(paths) != 1:
        return None
    note = f"no persistent node runs; this is the node in {paths[0]}{_program_note(paths[0])}"
    print(f"zray-node: {note}", file=sys.stderr, flush=True)
    return paths[0]


def running_directory_or_none() -> str | None:
    """Return the directory of the default node, or None if it is not running."""
    try:
        return running_directory(None)
    except NoNodeError, errors.OptionError:
        return None


# -- start -------------------------------------------------------------------------------------


def start(
    arguments: Mapping[str, Any],
    directory: str | None,
    *,
    restore: str | None = None,
    block: bool,
    ephemeral: bool = False,
    as_json: bool,
) -> int:
    """Start a persistent node, and return the exit code.

    Args:
        arguments: the command line's settings.
        directory: the node's directory, or None for the default.
        restore: a backup from which the new cluster takes its tables.
        block: whether to wait until the node exits.
    """
    resolved = config.resolve(arguments, called="zray-node start")
    settings, cluster = resolved.node(), resolved.cluster()
    if restore is not None and (cluster is None or cluster.get("join")):
        text = (
            "--restore starts a new cluster from a backup: use it with --head, and without --join"
        )
        raise errors.OptionError(text, option="restore")
    if "preload" in resolved.values:
        settings["preload"] = _node_preload(resolved)
    if ephemeral:
        return _run_ephemeral(settings, cluster, directory, as_json=as_json)
    default = node_directory.default_directory()
    if cluster is not None:
        joins = cluster.get("join", [])
        settings["cluster"] = cluster = join.node_settings(cluster)
        join.refuse_taken_port(cluster)
        if joins:
            default = join.free_directory(default, [j for j in joins if j in cluster["join"]])
    path = node_directory.prepare(directory or default)
    pid = node_directory.running_pid(path)
    if pid is not None:
        raise errors.NodeStartError(
            f"a node runs in {path} already, with pid {pid}: use it, stop it with `zray-node stop"
            f" --dir {path}`, or start another one with --dir"
        )
    node_directory.unmark_ephemeral(path)
    if state_directory.is_default(path) and (reason := state_directory.attach(path)):
        settings["state_error"] = reason
    if cluster is not None:
        join.refuse_second_cluster(path, cluster, is_restore=restore is not None)
    if restore is not None:
        new_cluster.run("restore", path, os.path.abspath(restore))
    from zray.launch import nodes

    with contextlib.suppress(FileNotFoundError):
        os.environ["PWD"] = os.getcwd()  # A job without a working directory runs here.
    process = nodes.launch_node(path, settings)
    try:
        node_address.register(path)
    except OSError as error:
        print(f"zray-node: other commands need --dir to find this node: {error}", file=sys.stderr)
    if block:
        _forward_signals(process)
    if cluster is not None:
        try:
            join.verify_addresses(path, cluster, process)
        except errors.NodeStartError:
            node_address.unregister(path)
            raise
    _announce(path, process.pid, as_json=as_json)
    if block:
        status = _wait_and_reap(process)
        node_address.unregister(path)
        return _report_failure(path, status) if status else 0
    # init adopts the node when this process exits, so Popen must not warn about it.
    process.returncode = 0
    return 0


def _run_ephemeral(
    settings: dict[str, Any],
    cluster: dict[str, Any] | None,
    directory: str | None,
    *,
    as_json: bool,
) -> int:
    """Run a node that ends with this process, and leaves no files. Return the exit code."""
    from zray.launch import nodes

    if cluster is None or not cluster.get("join") or cluster.get("voter"):
        raise errors.OptionError("--ephemeral needs --join, without --voter", option="ephemeral")
    cluster.pop("bootstrap", None)  # The voters' settings may be in the environment.
    if directory is not None and node_directory.is_dead_ephemeral(directory):
        shutil.rmtree(directory, ignore_errors=True)
    if directory is not None and os.path.lexists(directory):
        text = f"{directory} exists, and --ephemeral would delete it: name a new directory"
        raise errors.OptionError(text, option="dir")
    settings |= {"cluster": join.node_settings(cluster), "parent": os.getpid()}
    settings["labels"] = {**settings.get("labels", {}), EPHEMERAL_LABEL: "true"}
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up during the start, too.
    path = nodes.new_directory() if directory is None else node_directory.prepare(directory)
    try:
        node_directory.mark_ephemeral(path)
        process = nodes.launch_node(path, settings)
        _forward_signals(process)
        join.verify_addresses(path, settings["cluster"], process)
        report = json.dumps({"directory": path, "pid": process.pid})
        print(report if as_json else f"A node runs in {path} (pid {process.pid}).", flush=True)
        status = _wait_and_reap(process)
        if status:
            return _report_failure(path, status)
        print(nodes.log_tail(os.path.join(path, "node.log")), file=sys.stderr)
        return 0
    finally:
        shutil.rmtree(path, ignore_errors=True)


def _wait_and_reap(process: subprocess.Popen[bytes]) -> int:
    """Return the node's exit status. As a container's pid 1, reap all orphans until then."""
    while os.getpid() == 1 and process.returncode is None:
        pid, status = os.wait()
        if pid == process.pid:
            process.returncode = os.waitstatus_to_exitcode(status)
    return process.wait()


def _report_failure(path: str, status: int) -> int:
    """Print why a node has failed, for the log of its supervisor. Return the exit code."""
    from zray.launch import nodes

    end = f"was killed by signal {-status}" if status < 0 else "has failed"
    log = nodes.log_tail(os.path.join(path, "node.log")).rstrip()
    print(f"zray-node: the node in {path} {end}. Its log ends with:\n{log}", file=sys.stderr)
    return 1


def _announce(path: str, pid: int, *, as_json: bool) -> None:
    from zray.cli.cluster_version import unfinished_upgrade
    from zray.launch.admin_client import AdminClient

    with AdminClient(path) as client:
        status = client.query("status")
    total, cluster = status["resources"]["total"], status["cluster"]
    if cluster is not None and cluster["waiting"]:
        print(f"zray-node: {cluster['waiting']}", file=sys.stderr, flush=True)
    if as_json:
        report = {"directory": path, "pid": pid, "node": status["node"], "resources": total}
        if cluster is not None:
            address, keys = cluster["address"], cluster["keys"]
            report["address"] = address.removeprefix("tcp://")
            report["nodes"] = cluster["nodes"]
            report["join"] = join.join_command(address, keys)
            report["driver"] = join.driver_address(address)
        print(json.dumps(report), flush=True)
        return
    counted = ((name, amount) for name, amount in total.items() if name not in (MEMORY, STORE))
    offered = ", ".join(f"{amount:g} {name}" for name, amount in counted)
    lines = [
        f"A node runs in {path} (pid {pid}): {offered}.",
        "",
        f'  in Python      zray.init(address="auto")     or address={path!r}',
        "  a program      zray-node run program.py",
        "  to inspect it  zray-node status",
        "  to stop it     zray-node stop",
    ]
    if cluster is not None:
        lines[1:1] = [f"Its cluster has {cluster['nodes']} nodes."] * (cluster["nodes"] > 1)
        remote_address = join.driver_address(cluster["address"])
        lines.insert(-3, f'  remote driver  zray.init("{remote_address}")')
        lines += ["", join.join_instructions(cluster["address"], cluster["keys"])]
    print("\n".join(lines), flush=True)
    if text := unfinished_upgrade(status["cluster_version"]):
        print(f"zray-node: {text}", file=sys.stderr, flush=True)


def _node_preload(resolved: config.Resolved) -> dict[str, Any]:
    """Return the runtime_env of a node's template, which also looks in the current directory."""
    from importlib.machinery import PathFinder
    from importlib.util import find_spec

    modules = []
    for name in resolved.values["preload"]:
        package = name.partition(".")[0]
        if find_spec(package) or PathFinder.find_spec(package, [os.getcwd()]):
            modules.append(name)
        elif resolved.is_explicit("preload"):  # A shared file may name the modules of a job.
            raise errors.OptionError(
                f"--preload: there is no module {name} here: install it, or set PYTHONPATH",
                option="preload",
            )
    return {PRELOAD: modules, PRELOAD_PATH: {"cwd": None, "path": [to_portable(os.getcwd())]}}


def _forward_signals(process: subprocess.Popen[bytes]) -> None:
    def end(number: int, _frame: FrameType | None) -> None:
        if process.returncode is None:  # send_signal() could reap the node under _wait_and_reap().
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, number if number == signal.SIGTERM else signal.SIGINT)

    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, end)


# -- stop --------------------------------------------------------------------------------------


def stop(directory: str | None, *, force: bool, as_json: bool) -> int:
    """Stop a node, wait until all its processes have exited, and return the exit code."""
    path = selected_directory(directory)
    node_address.check_accessible(path)
    _check_connected_programs([path], force=force)
    report, text = _stop_node(path, [path], force=force)
    print(json.dumps(report) if as_json else text, flush=True)
    return 0


def stop_all(*, force: bool, as_json: bool) -> int:
    """Stop all nodes that this user has started on this host, newest first."""
    reports = []
    paths = node_address.registered()
    _check_connected_programs(paths, force=force)
    for path in paths:
        report, text = _stop_node(path, paths, force=force)
        reports.append(report)
        if not as_json:
            print(text, flush=True)
    if as_json:
        print(json.dumps(reports), flush=True)
    elif not reports:
        print("no node runs", flush=True)
    return 0


def _check_connected_programs(directories: Sequence[str], *, force: bool) -> None:
    """Warn about connected programs, and in a terminal refuse to stop without --force.

    Scripts stop nodes during cleanup regardless of programs, so they get only a line on stderr.
    """
    from zray.launch.admin_client import AdminClient

    programs: list[str] = []
    gateways: list[str] = []
    for path in () if force else directories:
        if node_directory.running_pid(path) is not None:
            with contextlib.suppress(errors.NodeStartError, errors.NodeDiedError):
                with AdminClient(path) as client:
                    jobs = client.query("jobs")
                running = [job for job in jobs if job["state"] == "running"]
                for job in running:
                    label = f"{job['entrypoint']} (pid {job['pid']})"
                    (gateways if _GATEWAY.match(job["entrypoint"]) else programs).append(label)
    if gateways:
        message = "these gateways answer calls with an error until the node is back"
        print(f"zray-node: {message}: {', '.join(gateways)}", file=sys.stderr)
    if programs:
        message = f"these programs are connected, and fail without it: {', '.join(programs)}"
        if sys.stdin.isatty():
            raise errors.UserError(f"{message}. End them first, or use `zray-node stop --force`")
        print(f"zray-node: {message}", file=sys.stderr)


def _stop_node(path: str, stopping: Sequence[str], *, force: bool) -> tuple[dict[str, Any], str]:
    from zray.cli.journal_copies import wait_before_stop

    pid = node_directory.running_pid(path)
    if pid is None:
        node_address.unregister(path)
        return {"directory": path, "stopped": False}, f"no node runs in {path}"
    processes = _processes_of(pid)
    if force:
        # The lock proves that this pid is the node. Its workers and zygote exit with it.
        os.kill(pid, signal.SIGINT)
        if not _wait_for_exit(path, processes, _FORCE_AFTER_S):
            os.kill(pid, signal.SIGKILL)
    elif other_release(path):
        os.kill(pid, signal.SIGTERM)  # Every release shuts down cleanly on SIGTERM.
    else:
        wait_before_stop(path, stopping)
        _request_stop(path)
    if not _wait_for_exit(path, processes):
        raise errors.NodeDiedError(
            f"the node in {path} (pid {pid}) has not ended after {_STOP_TIMEOUT_S:g} s: use"
            " `zray-node stop --force`"
        )
    node_address.unregister(path)
    return (
        {"directory": path, "stopped": True, "pid": pid},
        f"the node in {path} (pid {pid}) has ended",
    )


def _request_stop(path: str) -> None:
    from zray.launch.admin_client import AdminClient

    try:
        with AdminClient(path) as client:
            if not client.stop("zray-node stop", _QUIET_STOP_S):
                with contextlib.suppress(errors.NodeDiedError):  # The wait has just ended.
                    _print_stop_wait(client)
                client.stop("zray-node stop")
    except errors.NodeStartError:
        if node_directory.running_pid(path) is None:
            return  # The node was already exiting.
        raise


def _print_stop_wait(client: AdminClient) -> None:
    if wait := client.query("stop_wait"):
        text = f"waiting up to {wait['left_s']:.0f} s for running calls; --force does not wait"
        print(f"zray-node: {text}", *wait["calls"], sep="\n  ", file=sys.stderr, flush=True)


def _processes_of(pid: int) -> list[Any]:
    """Return the node's process and its current descendants."""
    import psutil

    try:
        node = psutil.Process(pid)
        return [node, *node.children(recursive=True)]
    except psutil.NoSuchProcess:
        return []


def _wait_for_exit(path: str, processes: list[Any], timeout_s: float = _STOP_TIMEOUT_S) -> bool:
    deadline = time.monotonic() + timeout_s
    while node_directory.running_pid(path) is not None or any(map(is_alive, processes)):
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_S)
    return True


# -- run ---------------------------------------------------------------------------------------


def find_program(program: str, working_dir: str | None, *, module: bool) -> str:
    """Look for a script in the job's working directory, then in the current one."""
    if working_dir is not None and not os.path.isdir(working_dir):
        text = f"the working directory {working_dir} must be a directory: unpack it first"
        raise errors.OptionError(text, option="working_dir")
    if module:
        return program
    for base in (working_dir, os.getcwd()) if working_dir else ("",):
        if os.path.isfile(path := os.path.join(base, program)):
            return path
    raise errors.OptionError(f"there is no script {shlex.quote(program)}", option="program")


def run(
    program: str,
    arguments: list[str],
    *,
    module: bool,
    embedded: bool,
    directory: str | None,
    address: str | None = None,
    keys: str | None = None,
    as_ray: bool = False,
    preload: Sequence[str] = (),
    runtime_env: Mapping[str, Any],
) -> NoReturn:
    """Replace this process with a Python process that runs ``program``.

    Raises NoNodeError if --dir has no node.
    """
    options = {"--embedded": embedded, "--dir": directory, "--address": address}
    used = [option for option, value in options.items() if value]
    if len(used) > 1:
        raise errors.OptionError(f"{' and '.join(used)} exclude each other", option="dir")
    environment = os.environ
    if preload:
        environment["ZRAY_PRELOAD"] = modules = ",".join(preload)
        config.resolve({"preload": modules}, called="zray-node run")  # This validates the names.
    if keys is not None:
        environment["ZRAY_KEYS"] = keys if keys == discovery.NO_KEYS else os.path.abspath(keys)
    if embedded:
        environment["ZRAY_ADDRESS"] = "local"
    elif address is not None:
        is_path = not node_address.cluster_endpoints(address) and address not in ("auto", "local")
        environment["ZRAY_ADDRESS"] = os.path.abspath(address) if is_path else address
    elif directory is not None:
        environment["ZRAY_ADDRESS"] = running_directory(directory)
    elif not as_ray and "address" not in (settings := config.resolve({})).values:
        # Under the alias, init() chooses: libraries pass it num_cpus, or set RAY_ADDRESS.
        choice = discovery.choose_node(settings, {})
        environment["ZRAY_ADDRESS"] = choice.directory or "local"
        if warning := discovery.private_node_warning(settings, choice):
            print(f"zray-node: {warning}", file=sys.stderr, flush=True)
    python = driver_env.enter(runtime_env) if runtime_env else sys.executable
    if as_ray:
        add_to_python_path(environment)
    command = [python, *(["-m"] if module else []), program, *arguments]
    sys.stdout.flush()
    os.execv(python, command)
