"""Tests a node whose table of actor leases is full."""

from unittest.mock import MagicMock, Mock

import pytest

from zray.brokers.actor_manager.lease_enforcement import LeaseEnforcement


@pytest.mark.reaches("store.lease_table.SLOTS", 3)
def test_a_worker_whose_lease_has_no_slot_is_killed():
    local, workers = MagicMock(node_id=b"here"), MagicMock()
    local.loop.now = 0.0
    enforcement = LeaseEnforcement(local, Mock(), workers, Mock(), Mock(), Mock())
    for owner in (b"one", b"two", b"three"):
        enforcement.worker_granted(b"worker of " + owner, owner)
    assert [each.args[1] for each in workers.guard.call_args_list] == [1, 2]
    workers.kill.assert_called_once_with(b"worker of three")
