"""Tests per-job lineage logs: isolation, capacity and removal."""

from pathlib import Path

import pytest

from zray.brokers.lineage.job_logs import FlushedRange, JobLogs
from zray.brokers.storage.lineage_log import LineageLog, record_count, unpack_blob
from zray.errors import GcsError

ONE, OTHER = "aa" * 8, "bb" * 8
MB = 1 << 20


def test_each_job_has_its_own_lineage_log(tmp_path: Path) -> None:
    lineage = JobLogs(tmp_path / "ledger", job_bytes_max=MB)
    lineage.append(ONE, [b"a", b"b"])
    lineage.append(OTHER, [b"c"])
    assert lineage.flush() == [FlushedRange(ONE, 0, 2), FlushedRange(OTHER, 0, 1)]
    (found,) = lineage.read(ONE, 0)
    assert (found[0], unpack_blob(found[1]), record_count(found[1])) == (0, [b"a", b"b"], 2)
    assert lineage.read("cc" * 8, 0) == []
    lineage.close()
    assert not any((tmp_path / "ledger").iterdir())


def test_a_busy_job_evicts_only_its_own_lineage(tmp_path: Path) -> None:
    lineage = JobLogs(tmp_path / "ledger", job_bytes_max=MB)
    lineage.append(OTHER, [b"precious"])
    for _ in range(80):
        lineage.append(ONE, [bytes(50_000)])
        written = {each.job: each for each in lineage.flush()}
    assert written[ONE].first > 0
    assert written[OTHER] == FlushedRange(OTHER, 0, 1)
    assert lineage.statistics()["ledger_dropped_records"] == written[ONE].first
    assert lineage.statistics()["ledger_bytes"] <= 3 * MB
    lineage.close()


def test_the_lineage_of_a_job_is_removed_with_the_job(tmp_path: Path) -> None:
    lineage = JobLogs(tmp_path / "ledger", job_bytes_max=MB)
    lineage.append(ONE, [b"a"])
    lineage.append(OTHER, [b"b"])
    lineage.flush()
    lineage.drop(ONE)
    lineage.drop(ONE)
    assert [each.name for each in (tmp_path / "ledger").iterdir()] == [OTHER]
    assert lineage.flush() == [FlushedRange(OTHER, 0, 1)]
    lineage.append(ONE, [b"of a detached actor"])
    assert FlushedRange(ONE, 1, 2) in lineage.flush(), "no position is assigned twice"
    lineage.close()


def test_a_zero_cap_disables_lineage(tmp_path: Path) -> None:
    lineage = JobLogs(tmp_path / "ledger", job_bytes_max=0)
    lineage.append(ONE, [b"a"])
    assert lineage.flush() == []
    assert not (tmp_path / "ledger").exists()


def test_a_failing_log_does_not_block_the_logs_of_other_jobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lineage = JobLogs(tmp_path / "ledger", job_bytes_max=MB)
    lineage.append(ONE, [b"a"])
    lineage.append(OTHER, [b"b"])
    flush = LineageLog.flush

    def full(ledger: LineageLog) -> int:
        if ONE in str(ledger._path):
            raise GcsError("no space left on device")
        return flush(ledger)

    with monkeypatch.context() as patch:
        patch.setattr(LineageLog, "flush", full)
        with pytest.raises(GcsError, match="no space"):
            lineage.flush()
    assert lineage.read(OTHER, 0)
    assert lineage.flush() == [FlushedRange(ONE, 0, 1), FlushedRange(OTHER, 0, 1)]
    lineage.close()


def test_a_log_keeps_its_positions_after_skipping_ahead(tmp_path: Path) -> None:
    with LineageLog(tmp_path, max_bytes=MB) as ledger:
        ledger.append([b"a"])
        ledger.skip_to(10)
        assert ledger.append([b"b"]) == 10
        assert list(ledger.scan()) == [(0, b"a"), (10, b"b")]
        with pytest.raises(GcsError, match="skip"):
            ledger.skip_to(5)
    with LineageLog(tmp_path, max_bytes=MB) as again:
        assert again.next_position == 11
        assert list(again.scan()) == [(0, b"a"), (10, b"b")]
