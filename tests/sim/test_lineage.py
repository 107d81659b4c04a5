"""Checks that the simulated lineage logs assign the same positions as the real ones."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.sim.lineage import SimLineage
from zray.brokers.lineage.job_logs import FlushedRange, JobLogs

JOB = "aa" * 8

pytestmark = pytest.mark.sim


def test_a_reopened_log_continues_after_the_dropped_one(tmp_path: Path) -> None:
    with closing(JobLogs(tmp_path / "ledger", job_bytes_max=1 << 20)) as real:
        for lineage in (real, SimLineage()):
            lineage.append(JOB, [b"a", b"b"])
            assert lineage.flush() == [FlushedRange(JOB, 0, 2)]
            lineage.drop(JOB)
            assert lineage.append(JOB, [b"c"]) == 2
            assert lineage.flush() == [FlushedRange(JOB, 2, 3)]
            assert [position for position, _blob in lineage.read(JOB, 2)] == [2]
