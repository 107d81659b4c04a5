"""Tests that nested references survive when a draining node moves objects to the owner node."""

from __future__ import annotations

from zray.brokers.objects.directory import ObjectDirectory
from zray.brokers.objects.types import RemoveRemoteRef
from zray.protocol.ids import node_id, object_id, process_id

HOME, LEAVING = node_id(b"home"), node_id(b"away")
DRIVER = process_id(HOME, b"driv")
NEAR, FAR = process_id(HOME, b"near"), process_id(LEAVING, b"-far")


def test_the_owner_node_keeps_the_nested_references_of_both_executions():
    directory = ObjectDirectory(HOME)
    directory.node_joined(LEAVING)
    for process in (DRIVER, NEAR):
        directory.process_joined(process)
    result, first, second = object_id(DRIVER, 1), object_id(NEAR, 1), object_id(FAR, 1)
    directory.register_inline_result(NEAR, result, [first])
    directory.on_stored_at(LEAVING, result, -1, DRIVER)
    for _ in range(2):  # The second call changes nothing.
        directory.evacuation.on_evacuate(LEAVING, [(result, [second])])
        assert directory.entries[result].contained == [first, second]
        assert result in directory.entries[second].holders
    assert directory.commands.count(RemoveRemoteRef(LEAVING, result)) == 1
    directory.check()
