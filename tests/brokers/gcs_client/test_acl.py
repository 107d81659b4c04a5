"""The list of keys in the GCS: what authorities change reaches all, whoever changes it meanwhile.

What    Nodes with folders of their own, and sessions with one replica.
Never   opens a port.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.brokers.gcs.gcs_world import World
from zray.brokers.gcs_client.acl import AclSync
from zray.net.curve import ClusterKeys, Role


class Nodes:
    """A cluster's nodes, as far as their keys go; the GCS leads beside the first one."""

    def __init__(self, folder: Path) -> None:
        self.world: Any = World(str(folder / "gcs"))
        self.folder = folder
        self.voters: set[str] = set()
        self.lists: dict[str, AclSync] = {}
        self.keys: dict[str, ClusterKeys] = {}
        self.clients: dict[str, Any] = {}
        self.leader = "head"

    def add(self, keys: ClusterKeys) -> ClusterKeys:
        """Start the node of a member."""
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
        """All look at their folders, and say what they find."""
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
        """Whether all who are there know a member by a key that counts, in their files too."""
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


def test_what_was_listed_before_the_cluster_is_taken_over(nodes: Nodes) -> None:
    assert nodes.know("two")  # Whose key was made after that of `one`.
    assert {each.acl for each in nodes.keys.values()} == {nodes.keys["head"].acl}
    assert not nodes.keys["head"].pending_changes


def test_voters_change_the_list_when_the_head_is_gone_for_ever(nodes: Nodes) -> None:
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


def test_who_has_no_tables_any_more_changes_the_list_no_more(nodes: Nodes) -> None:
    nodes.voters = {"one"}
    nodes.settle()
    assert not nodes.keys["head"].is_authority


def change_apart(nodes: Nodes) -> None:
    """Two authorities that don't hear each other change the list."""
    nodes.voters = {"head", "one"}
    nodes.settle()
    nodes.issue("head", "three")
    nodes.issue("head", "four")
    nodes.keys["one"].revoke("two")
    nodes.issue("one", "five")


def test_changes_at_two_places_both_count(nodes: Nodes) -> None:
    change_apart(nodes)
    nodes.settle()
    nodes.settle()
    for member in ("three", "four", "five"):
        assert nodes.know(member), member
    assert not any(each.acl.valid_keys("two") for each in nodes.keys.values())
    assert not any(each.pending_changes for each in nodes.keys.values())


def test_what_is_changed_while_no_node_runs_is_kept_for_the_next_one(nodes: Nodes) -> None:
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


def test_nobody_who_was_revoked_comes_back_with_older_tables(nodes: Nodes) -> None:
    before = nodes.world.store.get("keys", b"list").value
    (key,) = nodes.keys["head"].revoke("two")
    nodes.settle()
    client = nodes.world.client(b"restore")
    client.ask("TRANSACT", [], [["put", "keys", b"list", before]], [])
    nodes.settle()
    assert nodes.keys["head"].is_revoked(key)
    three = nodes.issue("head", "three")
    nodes.settle()
    assert nodes.know("three")
    assert three.acl.valid_keys("two") == []


def test_commands_that_change_nothing_make_nobody_deaf_to_the_next_change(nodes: Nodes) -> None:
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
def test_a_list_that_is_none_or_of_others_is_replaced(
    nodes: Nodes, tmp_path: Path, row: bytes | str
) -> None:
    if isinstance(row, str):
        other = Nodes(tmp_path / "other")
        other.add(ClusterKeys.create(str(tmp_path / "other" / "head")))
        row = other.world.store.get("keys", b"list").value
        other.world.close()
    nodes.world.client(b"x").ask("TRANSACT", [], [["put", "keys", b"list", row]], [])
    nodes.issue("head", "three")
    nodes.settle()
    assert nodes.know("three")


def test_a_folder_written_by_a_release_with_one_authority_is_taken_over(tmp_path: Path) -> None:
    head = ClusterKeys.create(str(tmp_path / "head"))
    file = Path(head.directory, "keys.json")
    plain = json.loads(file.read_text())
    del plain["changes"]
    plain["roster"]["authority"], *_ = plain["roster"].pop("authorities")
    file.write_text(json.dumps(plain))
    old = ClusterKeys.load(head.directory)
    assert old.acl == head.acl
    assert old.is_authority


def test_an_authority_s_name_is_not_taken_for_another_role(nodes: Nodes) -> None:
    nodes.voters = {"head", "one"}
    nodes.settle()
    nodes.issue("head", "x")
    change: Callable[..., Any] = nodes.keys["one"].issue
    change("x", Role.CLIENT, str(nodes.folder / "client"))
    nodes.settle()
    nodes.settle()
    assert len({each.acl.role_of_member("x") for each in nodes.keys.values()}) == 1
    assert not any(each.pending_changes for each in nodes.keys.values())
