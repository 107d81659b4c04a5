"""A retry on one node never mixes its results with those of the attempt before it."""

import os
from pathlib import Path

import numpy as np
import pytest

import zray
from tests.waiting import wait_until
from zray.errors import ObjectLostError

pytestmark = pytest.mark.usefixtures("node")
LARGE = 20_000


def is_first(marker):
    existed = marker.exists()
    marker.touch()
    return not existed


class CrashOnce:
    """Ends its worker while it is pickled, after the results before it were stored."""

    def __init__(self, folder):
        self.folder = folder

    def __reduce__(self):
        if is_first(self.folder / "crashed"):
            zray.get(zray.put(zray.cluster_resources()))  # The request flushes the registration.
            wait_until((self.folder / "asked").exists)
            os._exit(1)
        return int, ()


@pytest.mark.parametrize("retry_size", [LARGE, 1])
def test_a_borrower_reads_the_attempt_of_the_submitter(tmp_path, retry_size):
    @zray.remote(num_returns=2, num_cpus=0)
    def sample():
        size = retry_size if (tmp_path / "crashed").exists() else LARGE
        return np.random.default_rng().random(size), CrashOnce(tmp_path)

    @zray.remote(num_cpus=0)
    class Borrower:
        def read(self, refs):
            wait_until((tmp_path / "crashed").exists)
            ready, _late = zray.wait(refs, timeout=0.2)
            (tmp_path / "asked").touch()
            return bool(ready), zray.get(refs[0])

    data, _other = sample.remote()
    was_early, borrowed = zray.get(Borrower.remote().read.remote([data]), timeout=20)
    assert not was_early
    assert np.array_equal(borrowed, zray.get(data))


def stream(marker, first, retry, size=1, raises=False):
    """Yield `first` and fail, and yield `retry` in the next attempt."""
    will_fail = is_first(Path(marker))
    for item in first if will_fail else retry:
        yield np.full(size, item)
    if will_fail and raises:
        raise ConnectionError
    if will_fail:
        os._exit(1)


def read_all(generator):
    items = []
    try:
        for ref in generator:
            items.append(int(zray.get(ref, timeout=20)[0]))
    except ObjectLostError as error:
        items.append(str(error))
    return items


@pytest.mark.parametrize(("size", "raises"), [(1, True), (LARGE, False)])
@pytest.mark.parametrize("retry", [[1, 9, 3], [9, 2], [1], []])
def test_a_stream_ends_with_an_error_if_its_retry_differs(tmp_path, retry, size, raises):
    task = zray.remote(retry_exceptions=True)(stream)
    *items, error = read_all(task.remote(tmp_path / "ran", [1, 2], retry, size, raises))
    assert items == [1, 2]
    assert "task stream is not deterministic" in error


@pytest.mark.parametrize(
    ("retry", "any_attempt"), [([1, 2, 3], False), ([8, 9, 3], True)], ids=["equal", "any_attempt"]
)
def test_a_stream_continues_after_a_retry(tmp_path, retry, any_attempt):
    task = zray.remote(any_attempt=any_attempt)(stream)
    assert read_all(task.remote(tmp_path / "ran", [1, 2], retry, LARGE)) == [1, 2, 3]


def test_a_borrower_never_reads_a_result_that_its_actor_has_not_committed(tmp_path):
    @zray.remote(recovery="state", max_restarts=1, max_task_retries=1, num_cpus=0)
    class Sampler:
        def sample(self):
            self.last = np.random.default_rng(os.getpid()).random(LARGE)
            self.crash = CrashOnce(tmp_path)
            return self.last

        def state(self):
            return self.last

    @zray.remote(num_cpus=0)
    class Borrower:
        def read(self, refs):
            wait_until((tmp_path / "crashed").exists)
            zray.wait(refs, timeout=0.2)
            (tmp_path / "asked").touch()
            return zray.get(refs[0])

    sampler = Sampler.remote()
    borrowed = zray.get(Borrower.remote().read.remote([sampler.sample.remote()]), timeout=20)
    assert np.array_equal(borrowed, zray.get(sampler.state.remote(), timeout=20))
