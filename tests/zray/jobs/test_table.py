"""The records and the output of detached jobs, against a dict as the key-value table."""

import os
import random

import pytest

from zray.errors import GcsError, OptionError
from zray.jobs import supervisor
from zray.jobs.table import CHUNK_BYTES, JobTable
from zray.protocol import messages
from zray.protocol.detached_jobs import DetachedJob, JobSpec
from zray.protocol.limits import DETACHED_JOBS_KEPT, JOB_LOG_BYTES_MAX


class Store(dict):
    def request(self, rpc):
        if isinstance(rpc, messages.ListNamed):
            return [[rpc.namespace, "000"]]
        _namespace, key, *value = rpc.arguments
        match rpc.op:
            case "put":
                self[key] = value[0]
            case "delete":
                self.pop(key, None)
            case "keys":
                return sorted(each for each in self if each.startswith(key))
        return self.get(key)


@pytest.mark.reaches("JOB_LOG_BYTES_MAX")
def test_the_output_is_exact_and_bounded_even_if_a_writer_dies_before_its_record():
    store, rng, written = Store(), random.Random(0), b""
    table, job = JobTable(store.request), DetachedJob("000", "", 0.0, 0.0)
    while len(written) < 2 * JOB_LOG_BYTES_MAX:
        data = rng.randbytes(rng.choice([0, 1, 999, CHUNK_BYTES, 7 * CHUNK_BYTES - 1]))
        table.append_log(job, b"never recorded")
        job = table.append_log(job, data)
        assert table.read_log(job, len(written)) == data
        written += data
    kept = table.read_log(job, 0)
    assert written.endswith(kept)
    notice = b"zray: %d bytes of output are not kept\n" % (len(written) - len(kept))
    assert table.read_log_with_notice(job, 0) == notice + kept
    assert JOB_LOG_BYTES_MAX <= len(kept) <= sum(map(len, store.values())) < 1.1 * JOB_LOG_BYTES_MAX


@pytest.mark.reaches("DETACHED_JOBS_KEPT")
def test_pruning_deletes_the_oldest_ended_jobs_with_their_output():
    store = Store()
    table = JobTable(store.request)
    for number in range(DETACHED_JOBS_KEPT + 2):
        table.put(table.append_log(DetachedJob(f"{number:03}", "", 0.0, number), b"output"))
    before = set(store)
    table.prune()
    assert before - set(store) == {b"job/001", b"log/001/0"}
    with pytest.raises(OptionError, match="ambiguous"):
        table.resolve("00")


def test_an_id_that_is_a_prefix_of_another_names_only_its_own_job():
    table = JobTable(Store().request)
    for name in ("Run-1", "Run-10"):
        table.put(table.append_log(DetachedJob(name, "", 0.0, 0.0), b"output"))
    table.delete(table.resolve("Run-1"))
    assert [(job.job_id, table.read_log(job, 0)) for job in table.jobs()] == [("Run-10", b"output")]


def test_a_spec_keeps_its_runtime_env_and_arguments_that_are_not_utf_8():
    table = JobTable(Store().request)
    spec = JobSpec("ab", "", ["\udcff"]).with_runtime_env({"env_vars": {"A": "1"}})
    table.put_spec(spec)
    assert table.find_spec("ab") == spec


def test_format_1_stays_readable_and_a_later_one_is_refused():
    stored = b"\x9c\x01\xa2ab\xa4a.py\x05\x09\xa6failed\x03\xa0\x02\xa2cd\x07\x0b"
    job = DetachedJob.unpack(stored)
    assert (job.state, job.exit_code, job.attempts, job.log_bytes) == ("failed", 3, 2, 11)
    with pytest.raises(GcsError, match="format 2"):
        DetachedJob.unpack(b"\x91\x02")


def test_a_lost_job_is_running_while_it_has_a_retry_entry_of_format_1():
    table = JobTable(Store({b"retry/ab": b"\x96\x01\xa2ab\xa4a.py\x91\xa4a.py\xa1f\x02"}).request)
    table.put(DetachedJob("ab", "a.py", 0.0, 0.0))
    spec = table.find_retry("ab")
    assert spec == JobSpec("ab", "a.py", ["a.py"], "f", 2)
    assert table.get("ab").state == "running"
    table.set_retries(spec, 0)
    assert table.get("ab").state == "failed"


def test_a_spec_of_format_2_stays_readable_and_a_later_one_is_refused():
    stored = (
        b"\x99\x02\xa2ab\xa2ls\x90\xa1f\x03\x81\xa8env_vars\x81\xa1A\xa11\xa5ls -l\x81\xa1k\xa1v"
    )
    spec = JobSpec.unpack(stored)
    assert spec.runtime_env == {"working_dir": "f", "env_vars": {"A": "1"}}
    assert (spec.retries, spec.shell_command, spec.metadata) == (3, "ls -l", {"k": "v"})
    assert spec.pack() == stored
    with pytest.raises(GcsError, match="format 3"):
        JobSpec.unpack(b"\x91\x03")


@pytest.mark.reaches("jobs.supervisor._BATCH_BYTES", 4)
def test_output_beyond_one_batch_stays_in_the_pipe():
    reading, writing = os.pipe()
    with open(reading, "rb"), open(writing, "wb", buffering=0) as pipe:
        pipe.write(b"12345678")
        assert [supervisor._read(reading) for _ in range(2)] == [b"1234", b"5678"]
