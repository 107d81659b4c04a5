"""Runs one random program on the reference and on a cluster, and reports every difference."""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from itertools import zip_longest
from pathlib import Path

import psutil

from tests import link_modes
from tests.differential.fill_store import fill_store
from tests.leaks import command_of, open_descriptors
from tests.leases import DEFAULT_LEASE_S
from tests.waiting import wait_until
from zray.state import ask
from zray.testing import Cluster

HERE = Path(__file__).parent
TIMEOUT_S = 120
"""The time limit of one step. A whole program takes about ten seconds on an idle machine, but
minutes on a busy one with tiny limits."""
_RETURN_S = 20
_ZERO_WHEN_IDLE = ("store bytes", "spilled bytes", "objects")
_OUTPUT_MAX = 4000


@dataclass(frozen=True)
class Case:
    """One program: a seed, a cluster size, and the kinds of steps to run or to leave out."""

    seed: int
    nodes: int
    only: tuple[str, ...] = ()
    skip: tuple[str, ...] = ()
    direct_links: str = ""

    @property
    def link_mode(self):
        """The seed selects the mode, unless the case or the test run has one."""
        return self.direct_links or link_modes.current() or link_modes.MODES[self.seed % 3]

    @property
    def store_bytes(self):
        """Odd seeds get a store that the program fills."""
        return (24 if self.seed % 2 else 128) << 20

    @property
    def cpus(self):
        return 1 + self.seed // 2 % 2

    @property
    def is_embedded(self):
        """Some seeds start their node with init() instead of connecting to one."""
        return self.nodes == 1 and self.seed % 5 == 3

    @property
    def command(self):
        words = [f"python -m tests.differential --nodes {self.nodes} --seed {self.seed}"]
        words += [f"--direct-links {self.link_mode}"] if self.nodes > 1 else []
        words += [f"--only {' '.join(self.only)}"] if self.only else []
        words += [f"--skip {' '.join(self.skip)}"] if self.skip else []
        return " ".join(words)


def run(case):
    """Return a failure report, or "" if the cluster behaved like the reference."""
    expected, crash = _run_program(case, None)
    if crash:
        problems = [f"the reference run failed: {crash}"]
    else:
        problems = _run_on_zray(case, expected)
    if not problems:
        return ""
    title = f"seed {case.seed} failed on {case.nodes} node(s)"
    return "\n".join([title, *problems, f"repeat with: {case.command}"])


def _run_on_zray(case, expected):
    if case.is_embedded:
        return _compare(case, "local", expected)  # The driver's leak check covers its node.
    if case.nodes == 1:
        with _single_node(case) as directories:
            return _run_on_nodes(case, expected, directories)
    with link_modes.applied(case.link_mode) as links, _cluster(case) as (directories, cluster):
        problems = _run_on_nodes(case, expected, directories, cluster)
        rows = [ask("status", address=each)["cluster"]["direct_links"] for each in directories]
    opened, resent = (sum(row[name] for row in rows) for name in ("opened", "resent"))
    print(f"{links}; the nodes have opened {opened} ends and resent {resent} messages")
    if not (case.only or case.skip) and bool(opened) == (case.link_mode == "off"):
        problems.append(f"the nodes have opened {opened} ends of direct links")
    return problems


def _run_on_nodes(case, expected, directories, cluster=None):
    # A node opens some files and starts some processes on first use, and keeps them.
    fill_store(directories[0], case.nodes, case.store_bytes)
    wait_until(lambda: all(map(_is_idle, directories)), _RETURN_S, what="idle nodes")
    baseline = {each: _usage(each) for each in directories}
    return _compare(case, directories[0], expected, cluster) + _leaks(baseline)


@contextmanager
def _single_node(case):
    sizes = ["--num-cpus", str(case.cpus), "--object-store-memory", str(case.store_bytes)]
    with standalone_node("--resources", '{"node0": 1}', *sizes) as directory:
        yield [directory]


@contextmanager
def standalone_node(*options):
    """Start a node outside any cluster: it has fast paths that a cluster of one lacks."""
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, "-m", "zray.cli", "start", "--block", "--json"]
        command += ["--dir", directory, *options]
        # The variables keep the node from becoming the default of the user's other programs.
        environment = os.environ | dict.fromkeys(
            ("XDG_RUNTIME_DIR", "XDG_STATE_HOME", "ZRAY_TMPDIR"), directory
        )
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as node:
            try:
                node.stdout.readline()  # The report comes when the node is ready, or has failed.
                yield directory
            finally:
                node.send_signal(signal.SIGINT)
                node.communicate()


@contextmanager
def _cluster(case):
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        sizes = {"num_cpus": case.cpus, "object_store_memory": case.store_bytes}
        has_links = case.link_mode != "off"
        for index in range(case.nodes):
            cluster.add_node(resources={f"node{index}": 1}, direct_links=has_links, **sizes)
        # The head starts a standby GCS a little later, which must be part of the baseline.
        children = psutil.Process(cluster.nodes[0].pid).children
        wait_until(
            lambda: sum("gcs" in command_of(child) for child in children()) == 2,
            _RETURN_S,
            what="the standby GCS",
        )
        yield [node.directory for node in cluster.nodes], cluster


def _compare(case, address, expected, cluster=None):
    actual, crash = _run_program(case, address, cluster)
    return [*differences(expected, actual), *([crash] if crash else [])]


def _serve_spare_nodes(connection, cluster):
    """Add and kill nodes for a program, until it has exited."""
    for command in connection.makefile():
        if command == "add\n":
            spare = cluster.add_node(resources={"spare": 1})
        else:
            cluster.kill_node(spare)
        connection.send(b"!")


def _run_program(case, address, cluster=None):
    """Return the observations of each finished step, and the report of a crash or ""."""
    paths = [str(HERE.parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
    ours, theirs = socket.socketpair()
    with (
        ours,
        tempfile.TemporaryDirectory() as folder,
        tempfile.NamedTemporaryFile("r") as trace,
        tempfile.TemporaryFile("w+") as output,
    ):
        config = asdict(case) | {"store_bytes": case.store_bytes, "timeout_s": TIMEOUT_S}
        config |= {"cpus": case.cpus, "address": address, "trace": trace.name, "folder": folder}
        config["runner_fd"] = cluster and theirs.fileno()
        with theirs:
            program = subprocess.Popen(
                [sys.executable, "-P", HERE / "program.py", json.dumps(config)],
                env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
                stdout=output,
                stderr=output,
                pass_fds=[theirs.fileno()] if cluster else [],
            )
        try:
            _serve_spare_nodes(ours, cluster)
            status = program.wait()
        finally:
            program.kill()
        steps = dict(map(json.loads, trace))
        output.seek(0)
        printed = output.read()[-_OUTPUT_MAX:]
    last = next(reversed(steps), "the start")
    crash = f"{last}: the program exited with status {status}\n{printed}" if status else ""
    return {name: seen for name, seen in steps.items() if seen is not None}, crash


def differences(expected, actual):
    """Yield the first wrong observation of each step that finished."""
    for name, observations in actual.items():
        pairs = zip_longest(expected[name], observations, fillvalue=("the end", "nothing"))
        wrong = [(index, *pair) for index, pair in enumerate(pairs) if pair[0] != pair[1]]
        if wrong:
            index, (label, wanted), (_label, seen) = wrong[0]
            yield (
                f"{name}: {len(wrong)} of {len(expected[name])} observations differ;"
                f" the first is number {index} ({label})\n  expected {wanted}\n  actual   {seen}"
            )


def _is_idle(directory):
    """Return whether the node has stopped the workers of all finished jobs."""
    workers = ask("workers", address=directory)
    return all(row["state"] == "IDLE" and not row["job"] for row in workers)


def _usage(directory):
    """Return the resources of a node that a finished program must have released."""
    status = ask("status", address=directory)
    pid = status["pid"]
    return {
        "store bytes": status["store"]["used_bytes"],
        "spilled bytes": status["store"]["spill_bytes"],
        "objects": status["object_counts"]["objects"],
        "processes": len(psutil.Process(pid).children(recursive=True)),
        **{f"descriptors of {name}": count for name, count in open_descriptors(pid).items()},
    }


def _leaks(baseline):
    def excess():
        return [
            f"node {index} has {count} {name}; the baseline is {limit}"
            for index, (directory, before) in enumerate(baseline.items())
            for name, count in _usage(directory).items()
            if count > (limit := 0 if name in _ZERO_WHEN_IDLE else before.get(name, 0))
        ]

    try:
        wait_until(lambda: not excess(), _RETURN_S)
    except AssertionError:
        return excess()
    return []
