"""Tests that nested references survive when a draining node moves objects to the owner node."""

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


def test_a_reference_in_an_unread_result_outlives_the_node_that_returned_it():
    result, inner = object_id(DRIVER, 1), object_id(DRIVER, 2)
    producer, owner = ObjectDirectory(LEAVING), ObjectDirectory(HOME)
    producer.register_inline_result(FAR, result, [inner])
    stored = producer.commands[-1]
    owner.node_joined(LEAVING)
    owner.process_joined(DRIVER)
    owner.add_refs(LEAVING, [inner])
    owner.on_stored_at(LEAVING, result, stored.nbytes, stored.holder, stored.contained)
    owner.node_lost(LEAVING)
    assert result in owner.entries[inner].holders
