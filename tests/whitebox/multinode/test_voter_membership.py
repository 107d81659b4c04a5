"""Tests changes of the GCS membership in a running cluster.

All steps share one cluster, because a node takes a second to start. Two nodes are added as voters.
The head loses its tables, recovers them, and transfers the leadership before it exits. The other
voters then issue and revoke keys without it, and remove it.
"""

import os
import re
import shutil
import signal
from functools import partial
from typing import Any

import pytest

from tests import probes
from tests.multinode.commands import printed
from tests.multinode.test_keys import change_keys, log_of, says
from tests.probes import gcs_pid
from tests.waiting import wait_until
from zray.host import seed_addresses
from zray.net.curve import ClusterKeys
from zray.testing import Cluster, TestNode


def gcs(at: TestNode, *arguments: str) -> list[dict[str, Any]]:
    """Run `zray-node gcs`, and return its output."""
    found: list[dict[str, Any]] = printed("gcs", *arguments, "--dir", at.directory)
    return found


def roles(at: TestNode) -> dict[str, str]:
    return {row["address"]: row["role"] for row in probes.voters(at.directory)}


def voters(at: TestNode) -> set[str]:
    """Return the ids of the voters."""
    return {row["voter_id"] for row in probes.voters(at.directory)}


@pytest.mark.long
def test_tables_and_keys_outlive_the_head(cluster: Cluster) -> None:
    head, one, two = (cluster.add_node(num_cpus=1) for _ in range(3))
    folders = [str(cluster._keys), *cluster._issued_keys]
    assert gcs(head, "add", one.node_id)[1]["role"] == "learner", (
        "two voters are less available than one"
    )
    wait_until(
        lambda: f"tcp://{one.address}" in seed_addresses.load(folders[0]),
        20,
        what="the head's folder to name who else has the tables, should they be lost there",
    )
    gcs(one, "add", two.address)
    three = ["leader", "voter", "voter"]
    wait_until(lambda: sorted(roles(two).values()) == three, 20, what="three to vote")
    wait_until(
        lambda: all(ClusterKeys.load(folder).is_authority for folder in folders),
        20,
        what="all three to be authorities",
    )
    # The head loses its tables. It must get a snapshot from the others, not start a new cluster.
    before, pid = voters(two), gcs_pid(head)
    shutil.rmtree(os.path.join(head.directory, "cluster-gcs"))
    os.kill(pid, signal.SIGKILL)
    wait_until(
        lambda: len(before & voters(two)) == 2 and sorted(roles(two).values()) == three,
        20,
        what="the emptied one to vote again",
    )
    gcs(two, "lead", head.address)
    wait_until(lambda: roles(two)[head.address] == "leader", 20, what="the first one to lead")
    os.kill(head.pid, signal.SIGTERM)
    head._process.wait()
    told = re.findall("GCS is at tcp://(.*) now", log_of(head))
    assert told[-1] in (one.address, two.address), (
        "the leader transferred the leadership before it exited"
    )

    change_keys("issue", "guest", "--dir", folders[1], "--out", f"{folders[0]}/guest")
    wait_until(
        lambda: ClusterKeys.load(folders[2]).acl.valid_keys("guest"),
        20,
        what="the other voter to know a new key",
    )
    late = cluster.add_node(num_cpus=1)
    assert ClusterKeys.load(folders[0]).acl.role_of_member("node-3") is None
    change_keys("revoke", "node-3", "--dir", folders[2])
    for node in (one, two):
        wait_until(partial(says, node, f"node {late.node_id} is gone"), 20, what="it to be cut off")
    assert ClusterKeys.load(folders[1]).acl.valid_keys("node-3") == []

    assert head.address not in {row["address"] for row in gcs(one, "remove", head.address)}
