"""The tests of tests/multinode/test_ports.py that need zray's internals."""

import os

import pytest

from tests.cluster.nodes import Place
from tests.multinode.forwarder import Forwarder, free_port
from tests.multinode.test_ports import about, has_ipv6, start, works
from zray.launch import nodes


@pytest.mark.skipif(not has_ipv6(), reason="this machine has no ::1")
def test_launch_node_accepts_ports_and_ipv6_like_the_command_line(place: Place) -> None:
    ports = [free_port("::1"), free_port("::1")]
    with Forwarder(ports[0], host="::1") as outside:
        told = outside.address
        cluster = {
            "head": True,
            "host": "::1",
            "port": ports[0],
            "bulk_port": ports[1],
            "advertise": told,
        }
        folder = place.folder / "a"
        folder.mkdir(mode=0o700)
        settings = {"num_cpus": 1, "parent": os.getpid(), "cluster": cluster}
        place.children.append(nodes.launch_node(str(folder), settings))  # type: ignore[arg-type]
        found = about(str(folder))
        assert found["address"] == f"tcp://{told}"
        assert found["bulk_address"] == f"tcp://[::1]:{ports[1]}", (
            "the transfer address uses the same host as the control address"
        )
        other = start(place, "b", "--join", told, "--keys", "none", "--resources", '{"second": 2}')
        works(str(folder))
        assert outside.opened
        assert place.run("stop", "--dir", other["directory"]).returncode == 0
