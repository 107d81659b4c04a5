"""The records and the output of detached jobs, against a dict as the key-value table."""

import random

import pytest

from zray.errors import GcsError, OptionError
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
    assert JOB_LOG_BYTES_MAX <= len(kept) <= sum(map(len, store.values())) < 1.1 * JOB_LOG_BYTES_MAX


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
