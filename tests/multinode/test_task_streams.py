"""Tests crashes, stragglers and cancellation among tasks that wait in remote workers' windows."""

import os
import time
from collections import Counter

import pytest

import zray
from tests.waiting import wait_until

CRASH, STRAGGLER, COUNT = 43, 22, 120


@zray.remote(max_retries=1)
def step(folder, number, padding):
    with open(folder / "starts", "a") as starts:
        starts.write(f"{number}\n")
    time.sleep(0.01)
    if number == CRASH:
        os._exit(1)
    while number == STRAGGLER:
        time.sleep(0.01)
    return padding[-1]


def test_a_crash_and_a_straggler_in_a_stream_harm_no_other_task(cluster, tmp_path):
    cluster.add_node(num_cpus=0)
    cluster.add_node(num_cpus=2)
    with zray.init(cluster.address):
        zray.get([step.remote(tmp_path, -1, b".") for _ in range(10)], timeout=60)
        refs = {n: step.remote(tmp_path, n, bytes([n]) * 3000) for n in range(COUNT)}
        crash, straggler = refs.pop(CRASH), refs.pop(STRAGGLER)
        assert zray.get(list(refs.values()), timeout=60) == list(refs)
        with pytest.raises(zray.errors.WorkerCrashedError):
            zray.get(crash, timeout=60)

        def starts():
            return Counter(map(int, (tmp_path / "starts").read_text().split()))

        wait_until(lambda: starts()[STRAGGLER], what="the straggler's start")
        zray.cancel(straggler)
        with pytest.raises(zray.errors.TaskCancelledError):
            zray.get(straggler, timeout=60)
    assert starts() == Counter([*range(COUNT), CRASH, *[-1] * 10])
