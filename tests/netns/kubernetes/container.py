"""Imitates a container runtime. The image is this machine's system with this Python and zray."""

import contextlib
import shlex
import subprocess
import sys
import uuid
from pathlib import Path

import psutil

from tests import link_modes
from tests.house.sources import ROOT
from tests.netns.hosts import Host, Program

_SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc", "/dev", "/sys")
_IMAGE = (*_SYSTEM, str(ROOT), sys.prefix, sys.base_prefix)
_STARTED = "the container has started"


class Container:
    """A command that runs as pid 1 in a root of its own, without privileges.

    Args:
        host: the pod's network namespace and /etc/hosts.
        mounts: the directory of the volume for each path in the container.
    """

    def __init__(
        self,
        host: Host,
        command: list[str],
        *,
        user: int,
        env: dict[str, str],
        mounts: dict[str, Path],
        is_read_only: bool,
    ) -> None:
        self._host = host
        env = {"PATH": host.env["PATH"], "HOME": "/", "LANG": "C.UTF-8"} | env
        env |= link_modes.environment()
        self._as_user = [
            *("setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "--no-new-privs"),
            *("env", "--ignore-environment", *map("=".join, env.items())),
        ]
        root = "/run/root"
        mount = ("mount", "--no-mtab", "-o", "X-mount.mkdir")
        image = [path for path in dict.fromkeys(_IMAGE) if Path(path).exists()]
        steps = [
            ["umask", "022"],
            [*mount, "-t", "tmpfs", "-o", "mode=755", "root", root],
            ["mkdir", "-m", "1777", f"{root}/tmp"],
            [*mount, "-t", "proc", "proc", f"{root}/proc"],
            *([*mount, "--bind", str(volume), root + path] for path, volume in mounts.items()),
            *([*mount, "--rbind", "-o", "ro", path, root + path] for path in image),
            [*mount, "-o", f"remount,bind,{'ro' if is_read_only else 'rw'}", root],
        ]
        announced = ("sh", "-c", f'echo {_STARTED}; exec "$@"', "sh", *command)
        steps.append(["exec", "chroot", root, *self._as_user, *announced])
        script = "\n".join(map(shlex.join, steps))
        self.program = host.spawn("unshare", "--mount", "--pid", "--fork", "sh", "-ec", script)
        self.program.expect(_STARTED)
        (unshare,) = psutil.Process(self.program.process.pid).children()
        (self._first,) = unshare.children()

    @property
    def is_running(self) -> bool:
        return self.program.returncode is None

    def exec(self, *command: str) -> Program:
        """Start a further command in the container, as `kubectl exec` does."""
        spaces = ("--net", "--mount", "--uts", "--ipc", "--pid", "--time", "--root", "--wd")
        words = ["nsenter", f"--target={self._first.pid}", *spaces, *self._as_user, *command]
        return Program(words, self._host.env, self._host.disk / "output" / uuid.uuid4().hex)

    def succeeds(self, command: list[str], timeout_s: float) -> bool:
        """Run a probe or a hook, and return whether it has exited with 0 in time."""
        program = self.exec(*command)
        with contextlib.suppress(subprocess.TimeoutExpired):
            program.process.wait(timeout_s)
        program.kill()
        return program.returncode == 0

    def terminate(self, timeout_s: float) -> None:
        """Send SIGTERM. Unlike a runtime, fail if the container outlasts its grace period."""
        with contextlib.suppress(psutil.NoSuchProcess):
            self._first.terminate()
        self.program.wait(timeout_s, check=False)

    def kill(self) -> None:
        """Kill all processes of the container, as the kernel does at its memory limit."""
        with contextlib.suppress(psutil.NoSuchProcess):
            self._first.kill()
        self.program.wait(check=False)
