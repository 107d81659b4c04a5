"""Tests which node a driver connects to, for each kind of address and for none."""

import json
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from zray.errors import NodeStartError, OptionError, SecurityError
from zray.host import node_directory
from zray.launch import config, discovery, node_address
from zray.net.curve import ClusterKeys
from zray.protocol.roles import Role


@pytest.fixture(autouse=True)
def folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Callable[..., str]]:
    """Yield a factory of fake live nodes: a lock, a node.json and a context file entry."""
    held: list[int] = []

    def living(name: str, address: str | None = None) -> str:
        directory = tmp_path / name
        directory.mkdir(mode=0o700)
        report = {"node": "00" * 8, "address": address, "role": "node"}
        (directory / "node.json").write_text(json.dumps(report))
        held.append(node_directory.lock(str(directory)))
        node_address.register(str(directory))
        return str(directory)

    yield living
    for descriptor in held:
        os.close(descriptor)


@pytest.fixture
def port() -> Iterator[int]:
    """Yield a listening port, so that a node appears to be there."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        yield listener.getsockname()[1]


def find(given: dict[str, Any] | None = None, **driver: Any) -> discovery.NodeChoice:
    resolved = config.resolve({**driver, **(given or {})}, environ={}, directory=os.sep)
    return discovery.choose_node(resolved, given or {})


def test_without_an_address_or_node_the_driver_starts_its_own() -> None:
    place = find()
    assert place.directory is None
    assert place.settings == {}
    assert "no node of this user runs" in place.reason


def test_without_an_address_the_driver_uses_the_last_live_node(
    node: Callable[..., str], tmp_path: Path
) -> None:
    first = node("first")
    (tmp_path / "dead").mkdir()
    node_address.register(str(tmp_path / "dead"))
    assert find().directory == first
    second = node("second")
    assert find().directory == second
    assert find({"num_cpus": 2}) == discovery.NodeChoice(
        None, {"num_cpus": 2}, "a node of its own: num_cpus was given"
    )
    assert find(address="local").directory is None
    assert find(address="auto").directory == second


def test_a_node_that_is_open_to_others_is_skipped(node: Callable[..., str], tmp_path: Path) -> None:
    first = node("first")
    os.chmod(node("second"), 0o777)
    assert find().directory == first


def test_a_cluster_address_resolves_to_its_local_node(node: Callable[..., str]) -> None:
    node("lone")
    member = node("member", "tcp://127.0.0.1:7001")
    node("other", "tcp://127.0.0.1:7002")
    for address in ("zray://127.0.0.1:7001", "zray://localhost:7001", "127.0.0.1:7001"):
        assert find(address=address).directory == member
    with pytest.raises(OptionError, match="which has its settings already"):
        find({"object_store_memory": 1 << 30}, address="zray://127.0.0.1:7001")


def test_explicit_keys_give_the_driver_its_own_node(
    node: Callable[..., str], port: int, tmp_path: Path
) -> None:
    node("member", f"tcp://127.0.0.1:{port}")
    keys = ClusterKeys.create(str(tmp_path / "keys"))
    place = find(address=f"zray://127.0.0.1:{port}", keys=keys.directory)
    assert place.directory is None
    assert place.settings["cluster"]["keys"] == keys.directory


@pytest.mark.parametrize("exported", [Role.CLIENT, Role.GATEWAY, Role.NODE])
def test_keys_from_the_environment_apply_if_they_allow_less_than_the_local_node(
    node: Callable[..., str], port: int, tmp_path: Path, exported: Role
) -> None:
    """`zray-node run --keys` passes keys this way."""
    member = node("member", f"tcp://127.0.0.1:{port}")
    keys = ClusterKeys.create(str(tmp_path / "all")).export(str(tmp_path / "one"), exported)
    given = {"address": f"zray://127.0.0.1:{port}"}
    resolved = config.resolve(given, environ={"ZRAY_KEYS": keys.directory}, directory=os.sep)
    place = discovery.choose_node(resolved, {})
    if exported is Role.NODE:
        assert place.directory == member
    else:
        assert place.settings["cluster"]["key_role"] == exported


def test_the_node_of_a_remote_driver_has_no_resources_and_advertises_its_address(
    port: int, tmp_path: Path
) -> None:
    keys = ClusterKeys.create(str(tmp_path / "keys")).directory
    options = {"driver_port": 7003, "driver_advertise": "b", "driver_host": "127.0.0.1"}
    given = {"object_store_memory": 1 << 30, "num_cpus": None}
    place = find(given, address=f"zray://127.0.0.1:{port}", keys=keys, **options)
    assert place.settings == {
        "num_cpus": 0,
        "num_gpus": 0,
        "memory": 0,
        "object_store_memory": 1 << 30,
        "cluster": {
            "join": [f"tcp://127.0.0.1:{port}"],
            "host": "127.0.0.1",
            "outbound_only": False,
            "port": 7003,
            "bulk_port": 0,
            "advertise": "b",
            "role": Role.CLIENT,
            "key_role": Role.CLIENT,
            "keys": keys,
        },
    }


@pytest.mark.parametrize(
    ("exported", "role"),
    [(Role.CLIENT, Role.CLIENT), (Role.GATEWAY, Role.GATEWAY), (Role.NODE, Role.CLIENT)],
)
def test_the_keys_determine_the_role_of_a_driver(
    port: int, tmp_path: Path, exported: Role, role: Role
) -> None:
    keys = ClusterKeys.create(str(tmp_path / "all")).export(str(tmp_path / "one"), exported)
    found = find(address=f"zray://127.0.0.1:{port}", keys=keys.directory).settings["cluster"]
    assert (found["key_role"], found["role"]) == (exported, role)


def test_missing_keys_are_an_error_unless_keys_is_none_on_loopback(port: int) -> None:
    address = f"zray://127.0.0.1:{port}"
    with pytest.raises(SecurityError, match="ZRAY_KEYS"):
        find(address=address)
    found = find(address=address, keys="none").settings["cluster"]
    assert (found["keys"], found["role"]) == (None, Role.CLIENT)
    with pytest.raises(SecurityError, match="no cluster keys"):
        find(address=address, keys="none", driver_host="10.0.0.9")


def test_one_reachable_address_of_several_is_enough(port: int) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        nobody = f"127.0.0.1:{taken.getsockname()[1]}"
        address = f"zray://{nobody},127.0.0.1:{port}"
        found = find(address=address, keys="none").settings["cluster"]["join"]
        assert found == [f"tcp://{nobody}", f"tcp://127.0.0.1:{port}"]
        with pytest.raises(NodeStartError, match=f"no node answers at {nobody}"):
            find(address=f"zray://{nobody}", keys="none")


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("zray://a:1", ["tcp://a:1"]),
        ("tcp://a:1", ["tcp://a:1"]),
        ("a:1", ["tcp://a:1"]),
        ("[::1]:6380", ["tcp://[::1]:6380"]),
        ("zray://[::1]:6380,b:2", ["tcp://[::1]:6380", "tcp://b:2"]),
        ("/some/directory", None),
        ("./relative", None),
    ],
)
def test_addresses_of_clusters(address: str, expected: list[str] | None) -> None:
    assert node_address.cluster_endpoints(address) == expected


@pytest.mark.parametrize(
    "address", ["ray://a:1", "zray://a", "zray://", "zray://a:0", "http://a:1"]
)
def test_malformed_addresses_are_rejected(address: str) -> None:
    with pytest.raises(OptionError, match="zray://HOST:PORT of any node"):
        node_address.cluster_endpoints(address)


@pytest.mark.parametrize("variables", [["XDG_RUNTIME_DIR"], ["XDG_RUNTIME_DIR", "XDG_STATE_HOME"]])
def test_a_node_is_found_without_the_variables_of_its_login(node, monkeypatch, variables) -> None:
    directory = node("started at login")
    for name in variables:
        monkeypatch.delenv(name)
    assert find().directory == directory


def test_a_node_is_found_after_a_logout_with_another_tmpdir(node, tmp_path, monkeypatch) -> None:
    directory = node("started at login")
    os.unlink(node_address.registry_path())
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert find().directory == directory


def test_a_node_in_the_default_directory_needs_no_list(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("ZRAY_TMPDIR", str(tmp_path))
    os.mkdir(directory := node_directory.default_directory(), 0o700)
    with open(node_directory.lock(directory)):
        assert find().directory == directory


def test_a_private_node_in_place_of_a_started_one_has_a_warning(node, tmp_path) -> None:
    def warning(given: dict[str, Any], **driver: Any) -> str:
        settings = config.resolve({**driver, **given}, environ={}, directory=os.sep)
        return discovery.private_node_warning(settings, discovery.choose_node(settings, given))

    assert not warning({})
    node_address.register(str(tmp_path / "killed"))
    assert "killed is gone" in warning({})
    directory = node("running")
    assert not warning({})
    assert not warning({"num_cpus": 2}, address="local")
    assert "num_cpus was given" in warning({"num_cpus": 2})
    os.chmod(directory, 0o777)
    assert "can be written to by others" in warning({})
