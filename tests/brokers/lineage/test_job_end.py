"""The end of a job removes its lineage, also the part that its workers have written since."""

from unittest.mock import Mock

from zray.brokers.handlers.process_death import _drop_lineage_if_last


def test_the_last_worker_of_an_ended_job_takes_the_copies_of_its_lineage_along():
    node = Mock()
    node.scheduler.workers, node.scheduler.ended_jobs = {}, {"ended"}
    _drop_lineage_if_last(node, "running")
    _drop_lineage_if_last(node, "ended")
    node.local_tables.drop_lineage.assert_called_once_with("ended")
    node.cluster.lineage.job_ended.assert_called_once_with("ended")
