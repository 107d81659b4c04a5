"""Helpers that inspect a running node: its status, workers, output and store usage."""

import gc
import json
import subprocess
from io import StringIO
from typing import Any

import pytest

import zray
from tests import probes
from tests.cluster.nodes import COMMAND
from tests.waiting import wait_until
from zray.state import ask
from zray.util import state


def keep_printed(monkeypatch: pytest.MonkeyPatch) -> StringIO:
    """Redirect the output of this program and its workers to a new stream, and return it.

    Use this to wait for a line: capfd can lose output that arrives while it is being read.
    """
    stream = StringIO()
    monkeypatch.setattr("sys.stdout", stream)
    monkeypatch.setattr("sys.stderr", stream)
    return stream


def store() -> dict[str, Any]:
    """Flush released references, then return the usage of the node's object store."""
    gc.collect()
    probes.flush()
    sizes: dict[str, Any] = ask("status")["store"]
    return sizes


def wait_for_empty_store(timeout_s: float = 10.0) -> None:
    """Wait until no shared memory and no spill space is in use."""
    seen: dict[str, Any] = {}

    def empty() -> bool:
        probes.release_cached_memory()
        seen.update(store())
        if seen["used_bytes"] == 0 and seen["spill_bytes"] == 0:
            return True
        probes.apply_memory_pressure(seen["capacity_bytes"])
        return False

    try:
        wait_until(empty, timeout_s)
    except AssertionError:
        rows = ask("objects")
        raise AssertionError(
            f"memory was not released: {seen}; {len(rows)} objects, {rows[:3]}"
        ) from None


def worker_pids() -> list[int]:
    """Return the pids of live workers."""
    return [row["pid"] for row in ask("workers") if row["pid"]]


def node_pid() -> int:
    """Return the node's process id."""
    pid: int = ask("status")["pid"]
    return pid


def last_death_cause() -> str:
    """Return the cause that the GCS has recorded for the only dead actor."""
    (row,) = wait_until(lambda: state.list_actors(filters=[("state", "=", "DEAD")], detail=True))
    return str(row.death_cause)


def is_initialized() -> bool:
    """Return whether this process is connected to a node."""
    return bool(zray.is_initialized())


def lineage(object_id: str) -> dict[str, Any]:
    """Return the steps of `zray-node lineage --json` by id; "root" maps to the object's own."""
    command = [*COMMAND, "lineage", object_id, "--json", "--dir", probes.node_directory()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    steps = {step["id"]: step for step in report["steps"]}
    return steps | {"root": steps[report["root"]]}
