"""The lock of a node's directory, which other processes probe."""

import fcntl
import os

import pytest

from zray.exceptions import NodeStartError
from zray.host import node_directory


def test_a_probe_does_not_keep_a_node_from_starting_but_a_node_does(tmp_path, monkeypatch):
    os.close(node_directory.lock(str(tmp_path)))
    with open(tmp_path / "node.lock") as probe:
        fcntl.flock(probe, fcntl.LOCK_SH)
        monkeypatch.setattr(node_directory.time, "sleep", lambda _seconds: probe.close())
        descriptor = node_directory.lock(str(tmp_path))
    with pytest.raises(NodeStartError, match="already"):
        node_directory.lock(str(tmp_path))
    os.close(descriptor)
