"""Tests that the workers which end with their node are not reported as crashed."""

from unittest.mock import Mock

import pytest

from zray.brokers.handlers import commands


@pytest.mark.parametrize(("stopping", "is_reported"), [(None, True), ("stopped", False)])
def test_a_stopping_node_with_retained_journals_reports_no_dead_worker(
    stopping: str | None, is_reported: bool
) -> None:
    node = Mock()
    node.loop.stopping, node.revival.has_retained_journals = stopping, True
    commands._granted_worker_died(node, Mock())
    assert node.cluster.spillback_handlers.send_worker_died.called is is_reported
