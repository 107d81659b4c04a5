"""Tests that a job's lineage is removed, including records written after the job ended."""

from unittest.mock import Mock

from zray.brokers.handlers.process_death import _drop_lineage_if_last


def test_the_exit_of_the_last_worker_of_a_finished_job_removes_its_lineage_and_replicas():
    node = Mock()
    node.scheduler.workers, node.scheduler.ended_jobs = {}, {"ended"}
    _drop_lineage_if_last(node, "running")
    _drop_lineage_if_last(node, "ended")
    node.local_tables.drop_lineage.assert_called_once_with("ended")
    node.cluster.lineage.job_ended.assert_called_once_with("ended")
