"""Tests the replication of the ACL through the GCS, including concurrent changes."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.brokers.gcs.gcs_world import World
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs_client.acl import AclSync
from zray.net.curve import ClusterKeys, Role


class Nodes:
    """The key state of a cluster's nodes; the first node has the GCS leader."""

    def __init__(self, folder: Path) -> None:
        self.world: Any = World(str(folder / "gcs"))
        self.folder = folder
        self.voters: set[str] = set()
        self.lists: dict[str, AclSync] = {}
        self.keys: dict[str, ClusterKeys] = {}
        self.clients: dict[str, Any] = {}
        self.leader = "head"

    def add(self, keys: ClusterKeys) -> ClusterKeys:
        """Start a member's node."""
        name = keys.member(Role.NODE)
        client = self.clients[name] = self.world.client(b"%d" % len(self.world.clients))
        self.keys[name] = keys
        self.lists[name] = AclSync(
            client.session,
            keys,
            is_leader=lambda: self.leader == name,
            voters=lambda: self.voters,
        )
        self.settle()
        return keys

    def settle(self) -> None:
        """Make each connected node reload its key directory and sync with the GCS."""
        for name, each in self.lists.items():
            if self.clients[name].is_connected:
                self.keys[name].reload()
                each.tick()
        self.world.settle()

    def stop(self, name: str) -> None:
        self.clients[name].is_connected = False

    def issue(self, by: str, name: str) -> ClusterKeys:
        return self.keys[by].issue(name, Role.NODE, str(self.folder / name))

    def know(self, member: str) -> bool:
        """Return whether every connected node has a valid key for the member, in memory and on
        disk.
        """
        there = [n for n in self.keys if self.clients[n].is_connected]
        files = [ClusterKeys.load(self.keys[name].directory) for name in there]
        return all(
            each.acl.valid_keys(member) for each in (*files, *map(self.keys.__getitem__, there))
        )


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    made = Nodes(tmp_path)
    head = ClusterKeys.create(str(tmp_path / "head"))
    one = head.issue("one", Role.NODE, str(tmp_path / "one"))
    two = head.issue("two", Role.NODE, str(tmp_path / "two"))
    for each in (head, one, two):
        made.add(each)
    yield made
    made.world.close()


def test_keys_issued_before_the_cluster_started_are_imported(nodes: Nodes) -> None:
    assert nodes.know("two")  # Its key was issued after that of `one`.
    assert {each.acl for each in nodes.keys.values()} == {nodes.keys["head"].acl}
    assert not nodes.keys["head"].pending_changes


def test_voters_can_change_the_acl_after_the_head_is_gone(nodes: Nodes) -> None:
    nodes.voters = {"head", "one", "two"}
    nodes.settle()
    assert nodes.keys["one"].is_authority
    nodes.stop("head")
    nodes.leader = "two"
    three = nodes.issue("one", "three")
    assert nodes.keys["one"].pending_changes
    nodes.settle()
    assert nodes.know("three")
    assert not nodes.keys["one"].pending_changes
    nodes.add(three)
    nodes.keys["one"].revoke("head")
    nodes.settle()
    assert not any(
        each.acl.valid_keys("head") for each in nodes.keys.values() if each.pending_changes
    )
    assert not three.acl.valid_keys("head")
    nodes.voters = {"one", "two", "three"}
    nodes.settle()
    assert three.is_authority


def test_a_former_voter_is_no_longer_an_authority(nodes: Nodes) -> None:
    nodes.voters = {"one"}
    nodes.settle()
    assert not nodes.keys["head"].is_authority


def change_apart(nodes: Nodes) -> None:
    """Change the ACL at two authorities without syncing."""
    nodes.voters = {"head", "one"}
    nodes.settle()
    nodes.issue("head", "three")
    nodes.issue("head", "four")
    nodes.keys["one"].revoke("two")
    nodes.issue("one", "five")


def test_concurrent_changes_at_two_authorities_are_merged(nodes: Nodes) -> None:
    change_apart(nodes)
    nodes.settle()
    nodes.settle()
    for member in ("three", "four", "five"):
        assert nodes.know(member), member
    assert not any(each.acl.valid_keys("two") for each in nodes.keys.values())
    assert not any(each.pending_changes for each in nodes.keys.values())


def test_changes_made_while_a_node_is_stopped_are_applied_when_it_restarts(nodes: Nodes) -> None:
    nodes.stop("head")
    nodes.issue("head", "three")
    nodes.leader, nodes.voters = "one", {"head", "one"}
    nodes.settle()
    nodes.issue("one", "four")
    nodes.settle()
    assert not nodes.know("three")
    again = ClusterKeys.load(nodes.keys["head"].directory)
    nodes.add(again)
    nodes.settle()
    assert nodes.know("three")
    assert nodes.know("four")


def test_restoring_older_tables_does_not_undo_a_revocation(nodes: Nodes) -> None:
    before = nodes.world.store.get("keys", b"list").value
    (key,) = nodes.keys["head"].revoke("two")
    nodes.settle()
    client = nodes.world.client(b"restore")
    client.ask(gcs_commands.Transact([], [["put", "keys", b"list", before]], []))
    nodes.settle()
    assert nodes.keys["head"].is_revoked(key)
    three = nodes.issue("head", "three")
    nodes.settle()
    assert nodes.know("three")
    assert three.acl.valid_keys("two") == []


def test_commands_without_effect_do_not_mask_the_next_change(nodes: Nodes) -> None:
    nodes.voters = {"head", "one"}
    nodes.settle()
    for _ in range(3):
        assert nodes.keys["head"].retire("two") == []
    nodes.settle()
    (key,) = nodes.keys["one"].revoke("two")
    nodes.settle()
    assert all(each.is_revoked(key) for each in nodes.keys.values())
    assert {each.acl for each in nodes.keys.values()} == {nodes.keys["head"].acl}


@pytest.mark.parametrize("row", [b"", b"\x80", b"\x07", "another cluster"])
def test_a_malformed_or_foreign_acl_is_replaced(
    nodes: Nodes, tmp_path: Path, row: bytes | str
) -> None:
    if isinstance(row, str):
        other = Nodes(tmp_path / "other")
        other.add(ClusterKeys.create(str(tmp_path / "other" / "head")))
        row = other.world.store.get("keys", b"list").value
        other.world.close()
    nodes.world.client(b"x").ask(gcs_commands.Transact([], [["put", "keys", b"list", row]], []))
    nodes.issue("head", "three")
    nodes.settle()
    assert nodes.know("three")


def test_a_key_directory_in_the_single_authority_format_is_loaded(tmp_path: Path) -> None:
    head = ClusterKeys.create(str(tmp_path / "head"))
    file = Path(head.directory, "keys.json")
    plain = json.loads(file.read_text())
    del plain["changes"]
    plain["roster"]["authority"], *_ = plain["roster"].pop("authorities")
    file.write_text(json.dumps(plain))
    old = ClusterKeys.load(head.directory)
    assert old.acl == head.acl
    assert old.is_authority


def test_conflicting_roles_for_one_member_name_converge(nodes: Nodes) -> None:
    nodes.voters = {"head", "one"}
    nodes.settle()
    nodes.issue("head", "x")
    change: Callable[..., Any] = nodes.keys["one"].issue
    change("x", Role.CLIENT, str(nodes.folder / "client"))
    nodes.settle()
    nodes.settle()
    assert len({each.acl.role_of_member("x") for each in nodes.keys.values()}) == 1
    assert not any(each.pending_changes for each in nodes.keys.values())
