"""A real Slurm cluster on loopback, in namespaces from which no packet or process escapes.

Each slurmd has its own address, TMPDIR and pid namespace, so one signal kills a whole node. The
cluster has no cgroups, and its GPUs are only declared.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import psutil

from tests.waiting import wait_until

NODES = {f"n{number}": f"127.0.0.1{number}" for number in (1, 2, 3)}
_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
_NEW_PIDS = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
_CONFIG = """\
ClusterName=test
SlurmctldHost=controller(127.0.0.10)
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
SlurmdTimeout=15
GresTypes=gpu
DefMemPerCPU=1000
PartitionName=all Nodes=ALL Default=YES
"""
# The nodes share one network stack, so each must bind its own address instead of all.
_ZRAY_NODE = """\
#!/bin/bash
exec {python} -m zray.cli "${{@/#0.0.0.0/127.0.0.1${{SLURMD_NODENAME#n}}}}"
"""


def is_available() -> bool:
    programs = ("slurmctld", "slurmd", "munged", "sbatch", "ip")
    return os.getuid() == 0 and all(shutil.which(each, path=_PATH) for each in programs)


class SlurmCluster:
    """A controller and three nodes with 4 CPUs, 8000 MiB and 2 GPUs each."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._enter: list[str] = []
        self._environment = {
            "PATH": f"{folder}:{_PATH}",
            "HOME": str(folder),
            "TMPDIR": str(folder / "tmp"),
            "SLURM_CONF": str(folder / "slurm.conf"),
        }
        nodes = "".join(
            f"NodeName={name} NodeAddr={address} Port=700{name[1:]} CPUs=4 RealMemory=8000"
            " Gres=gpu:a100:2\n"
            for name, address in NODES.items()
        )
        hosts = {"localhost": "127.0.0.1", "controller": "127.0.0.10", **NODES}
        files = {
            "slurm.conf": _CONFIG.format(folder=folder) + nodes,
            "gres.conf": "Name=gpu Type=a100 File=/dev/zero,/dev/full\n",
            "hosts": "".join(f"{address} {name}\n" for name, address in hosts.items()),
            "munge.key": os.urandom(32).hex(),
            "zray-node": _ZRAY_NODE.format(python=sys.executable),
        }
        for name, text in files.items():
            (folder / name).write_text(text)
            (folder / name).chmod(0o700)
        for name in ("tmp", *NODES):
            (folder / name).mkdir()

    def start(self) -> None:
        setup = (
            # getaddrinfo() with AI_ADDRCONFIG needs an address other than 127.0.0.1.
            "ip link set lo up; ip address add 127.0.0.10/8 dev lo; hostname controller;"
            " mount --bind hosts /etc/hosts; munged --foreground --force --key-file munge.key"
            " --socket $PWD/munge.socket --pid-file munge.pid --seed-file munge.seed & wait"
        )
        init = self.spawn("init", *_NEW_PIDS, "--net", "--uts", "bash", "-ec", setup)
        wait_until((self.folder / "munge.socket").exists, 30)
        (inside,) = psutil.Process(init.pid).children()
        self._enter = ["nsenter", f"--target={inside.pid}", "-m", "-n", "-p", "-u", "--wd"]
        self.spawn("controller", "slurmctld", "-D")
        for name in NODES:
            script = f"mount --bind {name} tmp; slurmd -D -N {name} & wait"
            self.spawn(name, *_NEW_PIDS, "bash", "-ec", script)
        wait_until(lambda: self.run("sinfo", "-h", "-o", "%D %t") == f"{len(NODES)} idle", 60)

    def spawn(self, name: str, *command: object) -> subprocess.Popen[bytes]:
        """Start a command in the cluster, with its output in NAME.log."""
        with (self.folder / f"{name}.log").open("wb") as log:
            self._processes[name] = subprocess.Popen(
                [*self._enter, *map(str, command)],
                env=self._environment,
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        return self._processes[name]

    def run(self, *command: object) -> str:
        """Run a command in the cluster, and return its output."""
        status = self.spawn("command", *command).wait(90)
        output = (self.folder / "command.log").read_text().strip()
        assert status == 0, output
        return output

    def processes(self, name: str) -> list[psutil.Process]:
        """Return the descendants of a spawned command, the oldest first."""
        return psutil.Process(self._processes[name].pid).children(recursive=True)

    def crash(self, node: str) -> None:
        """Kill all processes of a node at once. Slurm notices that after SlurmdTimeout."""
        self.processes(node)[0].kill()

    def job(self, number: str) -> dict[str, str]:
        words = self.run("scontrol", "show", "job", number).split()
        return dict(word.split("=", 1) for word in words if "=" in word)

    def close(self) -> None:
        self._processes["init"].kill()
        for process in self._processes.values():
            process.wait(30)
