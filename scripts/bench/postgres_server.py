"""Starts a temporary PostgreSQL server that listens only on a unix socket."""

import importlib.util
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from scripts.bench.measuring import WAIT_S, wait_until

USER = "bench"
_DEBIAN = Path("/usr/lib/postgresql")
"""Debian keeps the server's programs here, outside PATH."""


def what_is_missing() -> str:
    """Return what the user must install to measure PostgreSQL, or ""."""
    missing = []
    if _programs() is None:
        missing.append("the server (`apt-get install postgresql`, or put `initdb` on PATH)")
    if importlib.util.find_spec("asyncpg") is None:
        missing.append("the client (`pip install asyncpg`)")
    return " and ".join(missing)


def release() -> str:
    """Return the server's release, such as "15.8"."""
    return subprocess.check_output([f"{_programs()}/postgres", "-V"], text=True).split()[2]


def _programs() -> Path | None:
    if initdb := shutil.which("initdb"):
        return Path(initdb).resolve().parent
    found = [each.parent for each in _DEBIAN.glob("*/bin/initdb")]
    return max(found, key=lambda each: float(each.parent.name), default=None)


@contextmanager
def started_server() -> Iterator[str]:
    """Start a server with the default settings, and yield the directory of its socket."""
    programs = _programs()
    # The benchmark's own directory is closed to other users.
    with tempfile.TemporaryDirectory(prefix="zray-bench-") as directory:
        options: dict[str, Any] = {"cwd": directory, "stdout": subprocess.DEVNULL}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            nobody = pwd.getpwnam("nobody")
            os.chown(directory, nobody.pw_uid, nobody.pw_gid)
            options |= {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        create = [f"{programs}/initdb", "-D", "data", "-A", "trust", "-U", USER]
        subprocess.run(create, check=True, timeout=WAIT_S, **options)
        serve = [f"{programs}/postgres", "-D", "data", "-k", directory, "-c", "listen_addresses="]
        probe = [f"{programs}/pg_isready", "-q", "-h", directory, "-U", USER, "-d", "postgres"]
        with subprocess.Popen(serve, **options) as server:

            def is_ready() -> bool:
                if server.poll() is not None:
                    raise RuntimeError(f"PostgreSQL has exited with code {server.returncode}")
                return subprocess.call(probe) == 0

            try:
                wait_until(is_ready, "the start of PostgreSQL")
                yield directory
            finally:
                server.send_signal(signal.SIGINT)  # A fast shutdown does not wait for clients.
