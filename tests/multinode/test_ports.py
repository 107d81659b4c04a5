"""Tests a node's two TCP ports and its advertised addresses, over IPv4 and IPv6.

Forwarders on the loopback interface simulate NAT.
"""

import json
import socket
from typing import Any

import numpy as np
import psutil
import pytest

import zray
from tests.cluster.nodes import Place
from tests.multinode.forwarder import Forwarder, free_port
from tests.multinode.objects import MB, at, ones, total
from tests.probes import gcs_pid
from tests.tiers import sweep
from zray.state import ask
from zray.util import kv

START = ("--num-cpus", "1", "--object-store-memory", "100MiB", "--json")


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
            return True
    except OSError:
        return False


def start(place: Place, name: str, *arguments: str, **env: str) -> dict[str, Any]:
    """Start a node in a directory of this name, and return its report."""
    folder = str(place.folder / name)
    done = place.run("start", "--dir", folder, *arguments, *START, env=env)
    assert done.returncode == 0, done.stdout + done.stderr
    report: dict[str, Any] = json.loads(done.stdout)
    return report


def about(directory: str) -> dict[str, Any]:
    found: dict[str, Any] = ask("status", address=directory)
    return found["cluster"]


def listening(pid: int) -> set[int]:
    """Return the TCP ports on which a process listens."""
    found = psutil.Process(pid).net_connections(kind="tcp")
    return {each.laddr.port for each in found if each.status == psutil.CONN_LISTEN}


def works(directory: str) -> None:
    """As a driver on this node, run tasks, transfer objects both ways and query the GCS."""
    with zray.init(directory, log_to_driver=False):
        made = at(ones, "second").remote(10 * MB)
        assert zray.get(made, timeout=20).nbytes == 10 * MB
        sent = zray.put(np.ones(5 * MB, dtype=np.uint8))
        assert zray.get(at(total, "second").remote(sent), timeout=20) == 5 * MB
        assert kv.put("key", b"value")
        assert kv.get("key") == b"value"


def test_a_node_listens_on_three_ports_and_the_gcs_on_none(place: Place) -> None:
    ports = [free_port() for _ in range(3)]
    given = ("--port", str(ports[0]), "--bulk-port", str(ports[1]), "--direct-port", str(ports[2]))
    head = start(place, "a", "--head", *given)
    other = start(place, "b", "--join", head["address"])
    assert head["address"] == f"127.0.0.1:{ports[0]}"
    assert about(head["directory"])["bulk_address"] == f"tcp://127.0.0.1:{ports[1]}"
    assert listening(head["pid"]) == set(ports)
    assert listening(gcs_pid(head["directory"])) == set()
    assert len(listening(other["pid"])) == 3
    assert place.run("stop", "--all").returncode == 0


@pytest.mark.long
def test_nodes_behind_nat_are_reached_at_their_advertised_addresses(place: Place) -> None:
    """Both external ports differ from the bound ones."""
    ports = [free_port() for _ in range(4)]
    forwarders = [Forwarder(port) for port in ports]
    try:
        told = [each.address for each in forwarders]
        head = start(
            place,
            "a",
            *("--head", "--port", str(ports[0]), "--bulk-port", str(ports[1])),
            *("--advertise", told[0], "--bulk-advertise", told[1]),
        )
        assert head["address"] == told[0]
        (place.folder / "zray.toml").write_text(
            f'port = {ports[2]}\nadvertise = "{told[2]}"\n[resources]\nsecond = 2\n'
        )
        env = {"ZRAY_BULK_PORT": str(ports[3]), "ZRAY_BULK_ADVERTISE": told[3]}
        other = start(place, "b", "--join", told[0], **env)
        found = about(other["directory"])
        assert [found["address"], found["bulk_address"]] == [f"tcp://{each}" for each in told[2:]]
        works(head["directory"])
        assert all(each.opened for each in forwarders), "a connection bypassed its forwarder"
    finally:
        assert place.run("stop", "--all").returncode == 0
        for each in forwarders:
            each.close()


@pytest.mark.skipif(not has_ipv6(), reason="this machine has no ::1")
@pytest.mark.parametrize("keys", sweep([(), ("--keys", "none")], in_ci=1))
def test_a_cluster_works_over_ipv6(place: Place, keys: tuple[str, ...]) -> None:
    head = start(place, "a", "--head", "--host", "::1", *keys)
    assert head["address"].startswith("[::1]:")
    resources = ("--resources", '{"second": 2}')
    other = start(place, "b", "--join", head["address"], *resources, *keys)
    found = about(other["directory"])
    for name in ("address", "bulk_address"):
        assert found[name].startswith("tcp://[::1]:"), (
            "the node uses the interface on which it joined"
        )
    works(head["directory"])
    assert place.run("stop", "--all").returncode == 0


@pytest.mark.parametrize(
    ("variable", "value"),
    [("ZRAY_BULK_ADVERTISE", "[::1]:x"), ("ZRAY_ADVERTISE", "a:70000"), ("ZRAY_BULK_PORT", "-1")],
)
def test_an_invalid_address_is_rejected_before_a_node_starts(
    place: Place, variable: str, value: str
) -> None:
    done = place.run("start", "--head", env={variable: value})
    assert done.returncode == 2, done.stdout + done.stderr
    assert variable in done.stderr
    assert not place.processes()
