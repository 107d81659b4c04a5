"""The tests of tests/cluster/test_recovery.py that need zray's internals."""

import os
import signal
from pathlib import Path

import pytest

import zray
from tests.cluster.test_recovery import Log, pid_of
from tests.waiting import wait_until
from zray.client import global_state
from zray.errors import ReplayError


def test_a_journal_is_deleted_with_its_actor(node):
    log = Log.remote()
    zray.get(log.add.remote("me", 1), timeout=20)
    journal = Path(global_state.runtime().connection.directory, f"{log._actor_id.hex()}.journal")
    assert journal.exists()
    zray.kill(log)
    wait_until(lambda: not journal.exists())


def test_a_damaged_journal_fails_the_recovery(node):
    log = Log.remote()
    pid = pid_of(log)
    zray.get([log.add.remote("me", number) for number in range(10)], timeout=20)
    path = Path(global_state.runtime().connection.directory, f"{log._actor_id.hex()}.journal")
    content = path.read_bytes()
    path.write_bytes(content.replace(b"me", b"ME"))
    os.kill(pid, signal.SIGKILL)
    with pytest.raises(ReplayError, match="damaged at byte"):
        zray.get(log.all.remote(), timeout=20)
