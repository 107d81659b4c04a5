"""The tests of tests/multinode/test_stored_code.py that need zray's internals."""

import os
import signal

import pytest

import zray
from tests.multinode.test_stored_code import deploy
from tests.waiting import wait_until
from zray.brokers.gcs.backup import rows_from_parts
from zray.launch.admin_client import AdminClient
from zray.util import state

COLLECT_AT_ONCE = """
import sys
if "zray.brokers" in sys.orig_argv:
    from zray.brokers.gcs import code_gc
    code_gc.COLLECT_AFTER = 1
"""


@pytest.mark.parametrize("name", ["service", ""], ids=["named", "nameless"])
def test_code_stays_while_a_detached_actor_lives(cluster, tmp_path, monkeypatch, name):
    (tmp_path / "sitecustomize.py").write_text(COLLECT_AT_ONCE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    first = cluster.add_node(resources={"first": 1})

    def stored_rows():
        with AdminClient(first.directory) as observer:
            place, part = observer.backup(b"")
            parts = [part]
            while place:
                place, part = observer.backup(place)
                parts.append(part)
        return sum(row.table == "functions" for row in rows_from_parts(parts))

    def living_pids():
        alive = state.list_actors(address=first.directory, filters=[("state", "=", "ALIVE")])
        return {row["pid"] for row in alive if row["pid"]}

    deploy(first, name)
    (pid,) = living_pids()
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: living_pids() - {pid}, 30, what="a restart, which needs the class")
    assert stored_rows()
    os.kill(*living_pids(), signal.SIGKILL)
    wait_until(lambda: not stored_rows(), 30)

    with zray.init(address=first.directory):
        assert zray.get(zray.remote(lambda: 7).remote()) == 7
