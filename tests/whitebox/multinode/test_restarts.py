"""The tests of tests/multinode/test_restarts.py that need zray's internals."""

import contextlib
from pathlib import Path

import zray
from tests.multinode.test_restarts import Guest
from tests.waiting import wait_until
from tests.whitebox.multinode.members import Member
from zray.net.curve import ClusterKeys
from zray.protocol.ids import node_id
from zray.protocol.peer_messages import LinkHello
from zray.protocol.roles import Role
from zray.testing import Cluster


def journals(*directories: str) -> list[Path]:
    return [path for directory in directories for path in Path(directory).glob("*.journal")]


def test_ended_actors_and_remote_drivers_leak_no_journals_or_loss_records(cluster: Cluster) -> None:
    head, far = cluster.add_node(), cluster.add_node(resources={"far": 2})
    placed = Guest.options(resources={"far": 1}, survives="node")
    with zray.init(head.directory):
        guest = placed.remote()
        zray.get(guest.node.remote(), timeout=30)
        assert len(journals(head.directory, far.directory)) == 2
        zray.kill(guest)
        wait_until(lambda: not journals(head.directory, far.directory), 20)
    # The owner node of a remote driver's actor exits with the driver, without a notification.
    with zray.init(f"zray://{head.address}", keys=cluster.keys):
        guest = placed.remote()
        zray.get(guest.node.remote(), timeout=30)
        driver_node = node_id(guest._actor_id[:4])
    wait_until(lambda: not journals(head.directory, far.directory), 20)

    def is_in_greeting() -> bool:
        keys = ClusterKeys.load(cluster.keys)
        with contextlib.closing(
            Member(f"tcp://{head.address}", keys, Role.CLIENT, "client")
        ) as new:
            new.await_welcome()
            header, _payloads = new.heard(LinkHello)[0]
        return driver_node in dict(header[-1]["losses"])

    wait_until(lambda: not is_in_greeting(), 20, what="the head to forget the driver's node")
