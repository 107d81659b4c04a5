"""The stream of a restarted actor continues only if its retry repeats the earlier items."""

import pytest

import zray
from tests.cluster.test_repeated_calls import attempt, die
from tests.waiting import wait_until
from zray import errors

pytestmark = pytest.mark.slow


@zray.remote(num_cpus=0)
def echo(value):
    return value


def epoch(folder, second, wrap):
    if attempt(folder / "n") == 1:
        yield from map(wrap, "ab")
        wait_until((folder / "read").exists)
        die()
    yield from map(wrap, second)


class Loader:
    def rows(self, *args):
        yield from epoch(*args)

    @zray.method(any_attempt=True)
    def rollouts(self, *args):
        yield from epoch(*args)

    def ping(self):
        return True


class AsyncLoader(Loader):
    async def rows(self, *args):
        for each in epoch(*args):
            yield each


@pytest.fixture(
    params=[(Loader, 1), (Loader, 2), (AsyncLoader, 2)], ids=["plain", "threads", "async"]
)
def loader(node, request):
    cls, count = request.param
    return (
        zray.remote(cls).options(max_restarts=2, max_task_retries=1, max_concurrency=count).remote()
    )


def rest_of(method, folder, second, wrap=str):
    folder.mkdir(exist_ok=True)
    stream = method.remote(folder, second, wrap)
    zray.get([next(stream), next(stream)])
    (folder / "read").touch()
    return zray.get([*stream], timeout=60)


@pytest.mark.parametrize("second", ["bac", "ba", "a", ""])
def test_other_items_end_the_stream(loader, second, tmp_path):
    with pytest.raises(errors.ObjectLostError, match="method rows is not deterministic"):
        rest_of(loader.rows, tmp_path, second)
    assert zray.get(loader.ping.remote(), timeout=60)


def test_references_count_by_their_origins(loader, tmp_path):
    def wrap(row):
        return {*"a set"}, zray.put([echo.remote(row)])

    assert len(rest_of(loader.rows, tmp_path / "same", "abc", wrap)) == 1
    with pytest.raises(errors.ObjectLostError, match="not deterministic"):
        rest_of(loader.rows, tmp_path / "other", "bac", wrap)


def test_any_attempt_may_continue_a_stream_that_allows_it(loader, tmp_path):
    assert rest_of(loader.rollouts, tmp_path / "method", "xyz") == ["z"]
    rows = loader.rows.options(any_attempt=True).options(name="rows")
    assert rest_of(rows, tmp_path / "call", "xyz") == ["z"]
