"""Machines that also have their own files, host name, pids, boot id and monotonic clock.

    def test_something(hosts):
        head, worker = hosts.add("head"), hosts.add("worker", rtt_ms=5, mbit=1000)
        head.start_head("--lease-s", "2")
        worker.join(head)
        assert worker.python("import zray; zray.init(); print(len(zray.nodes()))").wait() == "2"

A host sees the system's files, the clone and the interpreter. Its home survives a reboot; its
temporary folders do not. The test reaches a host's files through ``Host.path``.
"""

import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import textwrap
import uuid
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import psutil

from tests import link_modes
from tests.netns.network import SYSTEM_PATH, Machine, Namespace, Network
from tests.waiting import wait_until

HOME = str(Path("/home", "zray-user"))
PROJECT = f"{HOME}/project"
NODE_DIRECTORY = f"{HOME}/node"
PORT, BULK_PORT = 6380, 6381
DIRECT_PORT = 6383
"""A test must pass this number itself, or its node picks a free port."""

_VOLATILE = ("/tmp", "/var/tmp", "/run")
_PRIVATE = ("/home", *_VOLATILE)
_CLONE = Path(__file__).parents[2]


class Program:
    """A command that runs on a host. Its stdout and stderr go to one file."""

    def __init__(self, command: list[str], env: dict[str, str], log: Path) -> None:
        self._log = log
        with log.open("wb") as file:
            self.process = subprocess.Popen(
                command,
                env=env,
                stdin=subprocess.PIPE,
                stdout=file,
                stderr=file,
                bufsize=0,
                start_new_session=True,
            )

    @property
    def output(self) -> str:
        """The output so far, without the last newline."""
        return self._log.read_text(errors="replace").removesuffix("\n")

    @property
    def returncode(self) -> int | None:
        return self.process.poll()

    def send(self, line: str = "") -> None:
        """Answer the program's ``input()``."""
        assert self.process.stdin is not None
        self.process.stdin.write(f"{line}\n".encode())

    def expect(self, text: str, timeout_s: float = 30.0) -> None:
        """Wait until the program has printed a text."""
        with contextlib.suppress(AssertionError):
            wait_until(lambda: text in self.output or self.returncode is not None, timeout_s)
        assert text in self.output, f"{text!r} is not in the output:\n{self.output}"

    def wait(self, timeout_s: float = 60.0, *, check: bool = True) -> str:
        """Wait for the exit, and return the output. With ``check``, the exit code must be 0."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(timeout_s)
        code = self.returncode
        self.kill()
        assert code is not None, f"the program still ran after {timeout_s} s:\n{self.output}"
        assert not (check and code), f"the program exited with {code}:\n{self.output}"
        return self.output

    def terminate(self) -> None:
        """Send SIGTERM to the command."""
        for child in psutil.Process(self.process.pid).children():
            child.terminate()

    def kill(self) -> None:
        """Kill the command, but not the processes that it has started."""
        while self.returncode is None:
            # nsenter must live to reap its child, or the pid namespace could not end.
            with contextlib.suppress(psutil.NoSuchProcess, subprocess.TimeoutExpired):
                for child in psutil.Process(self.process.pid).children():
                    child.kill()
                self.process.send_signal(signal.SIGCONT)  # nsenter stops if its child does.
                self.process.wait(1.0)
        assert self.process.stdin is not None
        self.process.stdin.close()


class Host(Machine):
    """A separate computer. ``env`` is the environment of its future commands.

    Args:
        shared: further directories that the host sees, such as another Python installation.
    """

    def __init__(
        self, network: Network, disk: Path, *, shared: Iterable[Path] = (), **link: Any
    ) -> None:
        self.name, self.disk = disk.name, disk
        visible = [_CLONE, Path(sys.prefix), Path(sys.base_prefix), *shared]
        self._shared = sorted({*visible, *(each.resolve() for each in visible)})
        self._programs: list[Program] = []
        self._boots = self._init_pid = 0
        self.env = {
            "PATH": f"{sysconfig.get_path('scripts')}:{SYSTEM_PATH}",
            "HOME": HOME,
            "XDG_RUNTIME_DIR": "/run/user",
            "LANG": "C.UTF-8",
            "COLUMNS": "200",
            "PYTHONUNBUFFERED": "1",
            **link_modes.environment(),
        }
        self.path(PROJECT).mkdir(parents=True)
        (disk / "output").mkdir()
        self.write("/etc/hosts", f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n")
        self.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
        self.write("/etc/machine-id", f"{uuid.uuid4().hex}\n")
        super().__init__(network, **link)

    # -- power -----------------------------------------------------------------------------------

    def _boot(self) -> Namespace:
        self._boots += 1
        for top in _VOLATILE:
            shutil.rmtree(self.path(top), ignore_errors=True)
            self.path(top).mkdir(parents=True)
            self.path(top).chmod(0o1777)
        self.path("/run/user").mkdir(0o700)
        self.write("/boot_id", f"{uuid.uuid4()}\n")
        # The clocks of two hosts are days apart, and a reboot sets the clock back.
        offset_s = str(self.number * 1_000_000 - self._boots * 5_000)
        namespace = Namespace(
            *("--uts", "--ipc", "--pid", "--kill-child", "--mount-proc"),
            *("--time", "--monotonic", offset_s, "--boottime", offset_s),
            setup=f"echo {self.name} > /proc/sys/kernel/hostname\n{self._mount_script()}",
        )
        self._init_pid = psutil.Process(namespace.pid).children()[0].pid
        return namespace

    def _mount_script(self) -> str:
        """The sources are relative to the disk, because one of the mounts may hide its path."""
        mounts = [("boot_id", "/proc/sys/kernel/random/boot_id")]
        for path in filter(_is_private, self._shared):
            self.path(path).mkdir(parents=True, exist_ok=True)
            mounts.append((str(path), f".{path}"))
        mounts += [(f".{top}", top) for top in _PRIVATE]
        for file in filter(os.path.exists, ("/etc/hosts", "/etc/resolv.conf", "/etc/machine-id")):
            if _is_private(target := Path(file).resolve()):  # systemd links resolv.conf into /run.
                self.write(str(target), "")
            mounts.append((f".{file}", file))
        commands = [
            ["cd", str(self.disk)],
            *(["mount", "--no-mtab", "--no-canonicalize", "--rbind", *pair] for pair in mounts),
            ["mount", "--no-mtab", "-t", "tmpfs", "shm", "/dev/shm"],
        ]
        return "\n".join(map(shlex.join, commands))

    def power_off(self) -> None:
        """Kill all processes at once. The peers get no last packet, but no file loses a write."""
        super().power_off()
        for program in self._programs:
            program.kill()

    def reboot(self, address: str = "") -> None:
        """Power off and on again, with the same address or another. No node starts by itself."""
        self.power_off()
        self.power_on(address)

    # -- files -----------------------------------------------------------------------------------

    def path(self, name: str | Path) -> Path:
        """Return the test's path to a host's file. A relative name is in the project folder."""
        return self.disk / Path(PROJECT, name).relative_to("/")

    def write(self, name: str, text: str) -> None:
        """Write a file. Running programs see changes to /etc/hosts and /etc/resolv.conf."""
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.path(name).write_text(textwrap.dedent(text))

    # -- programs --------------------------------------------------------------------------------

    @property
    def prefix(self) -> list[str]:
        assert self.is_on, f"{self.name} is off"
        spaces = ("--net", "--mount", "--uts", "--ipc", "--pid", "--time")
        return ["nsenter", "--target", str(self._init_pid), *spaces, "env", "--chdir", PROJECT]

    def spawn(self, *command: str) -> Program:
        """Start a command in the project folder. A single argument is a shell script."""
        words = command if len(command) > 1 else ("bash", "-ec", *command)
        log = self.disk / "output" / f"{len(self._programs)}-{uuid.uuid4().hex[:6]}.log"
        program = Program([*self.prefix, *words], self.env, log)
        self._programs.append(program)
        return program

    def run(self, *command: str, check: bool = True, timeout_s: float = 60.0) -> str:
        """Run a command as spawn() does, and return its output."""
        return self.spawn(*command).wait(timeout_s, check=check)

    def daemons(self) -> list[psutil.Process]:
        """Return the processes that have outlived their commands, such as those of a node."""
        adopted = psutil.Process(self._init_pid).children(recursive=True)
        return [each for each in adopted if not _is_power_switch(each)]

    def python(self, source: str, *arguments: str) -> Program:
        """Write a script into the project folder, and start it."""
        name = f"program{len(self._programs)}.py"
        self.write(name, source)
        return self.spawn("python", name, *arguments)

    # -- zray ------------------------------------------------------------------------------------

    def spawn_node(self, *options: str) -> Program:
        """Begin to start a node with one CPU, and 100 of a resource that has the host's name."""
        defaults = {
            "--dir": NODE_DIRECTORY,
            "--port": str(PORT),
            "--bulk-port": str(BULK_PORT),
            "--num-cpus": "1",
            "--object-store-memory": "256MiB",
            "--resources": json.dumps({self.name: 100}),
        }
        is_this_release = self.env["PATH"].startswith(sysconfig.get_path("scripts"))
        if is_this_release and link_modes.current() == "off":
            defaults["--direct-links"] = "false"
        words = [word for pair in defaults.items() if pair[0] not in options for word in pair]
        return self.spawn("zray-node", "start", *words, *options)

    def start_head(self, *options: str) -> str:
        """Start a head, and return the command's output."""
        host = () if "--host" in options else ("--host", self.address)
        return self.spawn_node("--head", *host, *options).wait()

    def join(self, head: Host, *options: str) -> str:
        """Start a node in the head's cluster, and return the command's output."""
        self.install_key(head)
        return self.spawn_node("--join", f"{head.address}:{PORT}", *options).wait()

    def connect(self, head: Host) -> None:
        """Make this host's programs ``zray://`` drivers of the head."""
        self.install_key(head, "client")
        self.env["ZRAY_ADDRESS"] = f"zray://{head.address}:{PORT}"

    def install_key(self, head: Host, role: str = "node") -> None:
        """Have the head issue a key for this host, unless it has one."""
        keys, issued = self.path(f"{HOME}/.zray/cluster"), f"/tmp/key-{self.name}"
        if not keys.exists():
            head.run("zray-node", "keys", "issue", self.name, "--role", role, "--out", issued)
            keys.parent.mkdir(0o700, exist_ok=True)
            head.path(issued).rename(keys)

    def node_id(self) -> str:
        """Return the id of the node's current incarnation, or "" while it has none."""
        try:
            return str(json.loads(self.path(f"{NODE_DIRECTORY}/node.json").read_text())["node"])
        except FileNotFoundError, ValueError:  # The node may be writing the file.
            return ""

    def direct_links(self) -> dict[str, dict[str, Any]]:
        """Return the statistics of direct links by node id, of each node that answers this one."""
        command = self.spawn("zray-node", "status", "--json", "--dir", NODE_DIRECTORY)
        output = command.wait(check=False)
        statuses = {} if command.returncode else json.loads(output)["status_of"]
        rows = {
            node: (each["cluster"] or {}).get("direct_links") for node, each in statuses.items()
        }
        return {node: row for node, row in rows.items() if row}

    def reset_direct_links(self) -> int:
        """Reset the direct links of this host's workers and programs, and return their number."""
        processes = self.daemons()
        for program in self._programs:
            if program.returncode is None:
                with contextlib.suppress(psutil.NoSuchProcess):
                    processes += psutil.Process(program.process.pid).children(recursive=True)
        return link_modes.reset_links(processes)

    def node_log(self) -> str:
        log = self.path(f"{NODE_DIRECTORY}/node.log")
        return log.read_text(errors="replace") if log.exists() else ""


def _is_power_switch(process: psutil.Process) -> bool:
    """Return whether this is the child for which a namespace's init process waits."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.name() == "head"
    return False


def _is_private(path: Path) -> bool:
    return any(path.is_relative_to(top) for top in _PRIVATE)


class LinkCounts:
    """Adds up the direct links of a cluster. It misses what a node did after its last sample."""

    def __init__(self) -> None:
        self.resets = 0
        self._rows: dict[str, dict[str, Any]] = {}

    def sample(self, host: Host) -> None:
        """Ask all nodes through one. A node that restarts has a new id, and counts from 0."""
        self._rows |= host.direct_links()

    @property
    def opened(self) -> int:
        """The nodes at both ends count a link."""
        return (sum(row["opened"] for row in self._rows.values()) + 1) // 2

    def __str__(self) -> str:
        resent = sum(row["resent"] for row in self._rows.values())
        return (
            f"direct links: at least {self.opened} opened and {resent} messages resent;"
            f" {self.resets} reset by link_resets"
        )


class Hosts:
    """A network of hosts, whose disks are in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.network = folder, Network()
        self.all: list[Host] = []

    def add(
        self,
        name: str,
        *,
        address: str = "",
        behind_nat: bool = False,
        shared: Iterable[Path] = (),
        **shape: float,
    ) -> Host:
        """Boot a new host. ``shape`` takes the arguments of Machine.shape()."""
        disk = self.folder / name
        host = Host(self.network, disk, shared=shared, address=address, behind_nat=behind_nat)
        self.all.append(host)
        if shape:
            host.shape(**shape)
        return host

    def publish_names(self) -> None:
        """Write every host's current address into every /etc/hosts."""
        rows = "".join(f"{host.address} {host.name}\n" for host in self.all)
        for host in self.all:
            host.write("/etc/hosts", f"127.0.0.1 localhost\n{rows}")

    def close(self) -> None:
        self.network.close()
