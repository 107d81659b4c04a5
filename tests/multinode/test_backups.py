"""Tests the commands that restore a cluster from a backup or from one voter's tables."""

import os
import signal
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.cluster.nodes import Place
from tests.multinode.test_voters import SMALL, Counter, roles, start
from tests.probes import gcs_pid
from tests.waiting import wait_until
from zray.util import kv

LARGE = os.urandom(5 << 20)


def refused(place: Place, *command: str) -> str:
    done = place.run(*command)
    assert done.returncode == 1, done.stdout
    return done.stderr


def kill(node: dict[str, Any]) -> None:
    """Kill a node and its GCS process, as a machine failure would."""
    for pid in (node["pid"], gcs_pid(node["directory"])):
        os.kill(pid, signal.SIGKILL)


def look(directory: str, *, anew: str) -> None:
    """Check that the values were restored, and that the old actor's name is free."""
    with zray.init(directory, namespace="n", log_to_driver=False):
        assert kv.get("large") == LARGE
        assert kv.get("small") == b"1"
        counter = Counter.options(name="counter").remote()
        assert zray.get(counter.add.remote(), timeout=20) == 1, anew


@pytest.mark.timeout(150)
def test_a_cluster_is_restored_from_a_backup_or_from_one_voter(place: Place) -> None:
    head = start(place, "head", "--head")
    one, two = (start(place, name, "--join", head["address"], "--voter") for name in ("one", "two"))
    wait_until(lambda: sorted(roles(one["directory"]).values()) == ["leader", "voter", "voter"], 20)
    with zray.init(one["directory"], namespace="n", log_to_driver=False):
        assert kv.put("large", LARGE)
        assert kv.put("small", b"1")
        counter = Counter.options(name="counter", lifetime="detached").remote()
        assert zray.get(counter.add.remote(), timeout=20) == 1
    file = str(place.folder / "tables.backup")
    saved = place.run("gcs", "backup", file, "--dir", two["directory"])
    assert saved.returncode == 0, saved.stderr
    assert Path(file).stat().st_size > len(LARGE)
    again = ("start", "--head", "--restore", file, "--dir", str(place.folder / "anew"))
    assert "is still running at" in refused(place, *again)
    assert "in use" in refused(place, "gcs", "recover", one["directory"])
    kill(one)
    assert "can be reached" in refused(place, "gcs", "recover", one["directory"])
    kill(head)
    kill(two)
    recovered = place.run("gcs", "recover", one["directory"])
    assert recovered.returncode == 0, recovered.stderr
    assert "Any later writes of the other voters are lost" in recovered.stdout
    look(start(place, "one", "--head")["directory"], anew="from one node")
    assert place.run("stop", "--all").returncode == 0
    other = start(place, "anew", "--head", "--restore", file)
    look(other["directory"], anew="from a backup")
    join = ("start", "--dir", one["directory"], *SMALL, "--join", other["address"], "--voter")
    place.run(*join)  # It may briefly lead its own cluster before it detects the other.
    log = Path(one["directory"], "node.log")
    wait_until(lambda: "begin in a new directory" in log.read_text(), 20, what="it to be refused")
    assert place.run("stop", "--all").returncode == 0
    assert "already" in refused(place, *again)
    place.await_no_process()
