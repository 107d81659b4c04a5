"""Tests generators with dynamic, streaming and fixed numbers of returns."""

import pytest

import zray as ray


def split(count, fails=False):
    yield from range(count)
    if fails:
        raise KeyError("behind the last")


class Splits:
    @ray.method(num_returns="dynamic")
    def split(self, count):
        yield from split(count)

    def stream(self, count):
        yield from split(count)


@pytest.mark.parametrize("count", [0, 3])
def test_dynamic_returns_give_one_ref_for_all_items(count):
    task = ray.remote(num_returns="dynamic")(split)
    items = ray.get(task.remote(count))
    assert len(items) == count
    assert [ray.get(ref) for ref in items] == list(range(count))
    actor = ray.remote(Splits).remote()
    assert [ray.get(ref) for ref in ray.get(actor.split.remote(count))] == list(range(count))
    made = actor.stream.options(num_returns="dynamic").remote(count)
    assert [ray.get(ref) for ref in ray.get(made)] == list(range(count))
    again = ray.get(task.options(num_returns="streaming").remote(count))
    assert [ray.get(ref) for ref in again] == list(range(count))


def test_dynamic_returns_require_a_generator():
    with pytest.raises(ValueError, match="can only be used with generator functions"):
        ray.remote(num_returns="dynamic")(len)

    @ray.remote
    class Static:
        def both(self):
            return [1, 2]

    both = Static.remote().both.options(num_returns="dynamic")
    with pytest.raises(ValueError, match="can only be used with generators"):
        ray.get(both.remote(), timeout=20)


def test_dynamic_returns_can_be_passed_as_an_argument():
    @ray.remote
    def total(items):
        first = next(items, None)
        return ray.get(first), sum(ray.get(ref) for ref in items)

    made = ray.remote(split).options(num_returns="dynamic").remote(4)
    assert ray.get(total.remote(made)) == (0, 6)


def test_the_last_ref_of_a_generator_that_fails_carries_the_error():
    made = ray.remote(num_returns="dynamic")(split).remote(2, fails=True)
    *items, failed = ray.get(made)
    assert ray.get(items) == [0, 1]
    with pytest.raises(KeyError, match="behind the last"):
        ray.get(failed)


def test_a_dynamic_generator_is_retried_after_a_retryable_error(tmp_path):
    def once_more(path):
        yield 1
        if not path.exists():
            path.touch()
            raise KeyError("once")

    task = ray.remote(num_returns="dynamic", max_retries=1, retry_exceptions=[KeyError])(once_more)
    assert ray.get(list(ray.get(task.remote(tmp_path / "began")))) == [1]


def test_get_of_a_streaming_generator_returns_the_generator():
    made = ray.remote(split).remote(2)
    assert [ray.get(ref) for ref in ray.get(made)] == [0, 1]


class AsyncSplits:
    async def split(self, count, fails):
        for each in split(count, fails):
            yield each


class PlainSplits:
    def split(self, count, fails):
        yield from split(count, fails)


@pytest.fixture(params=["task", PlainSplits, AsyncSplits])
def splits(request):
    """Return a function that calls split() with a given num_returns."""
    if request.param == "task":
        return lambda returns, *args: ray.remote(split).options(num_returns=returns).remote(*args)
    actor = ray.remote(request.param).remote()
    return lambda returns, *args: actor.split.options(num_returns=returns).remote(*args)


def test_items_yielded_before_a_failure_are_available(splits):
    *items, failed = splits("streaming", 2, True)
    assert ray.get(items) == [0, 1]
    with pytest.raises(KeyError, match="behind the last"):
        ray.get(failed)


def test_returns_yielded_before_a_failure_are_available(splits):
    first, second, *failed = splits(4, 2, True)
    assert ray.get([first, second], timeout=20) == [0, 1]
    for ref in failed:
        with pytest.raises(KeyError, match="behind the last"):
            ray.get(ref, timeout=20)
    assert ray.get(splits(3, 3, False), timeout=20) == [0, 1, 2]


def test_a_generator_with_one_return_gives_its_first_value(splits):
    assert ray.get([splits(1, 1, False), splits(1, 3, False)], timeout=20) == [0, 0]


def test_fewer_values_than_returns_are_an_error(splits):
    first, missing = splits(2, 1, False)
    assert ray.get(first, timeout=20) == 0
    with pytest.raises(ValueError, match="returned 1 values"):
        ray.get(missing, timeout=20)


def test_values_beyond_num_returns_are_ignored(splits):
    assert ray.get(splits(2, 10**12, False), timeout=20) == [0, 1]


@pytest.mark.parametrize("fails", [False, True])
def test_a_generator_is_finished_once_all_items_are_consumed(fails):
    stream = ray.remote(split).remote(2, fails=fails)
    assert ray.wait([stream.completed()], timeout=20)[0]
    taken = []
    while not stream.is_finished():
        taken.append(next(stream))
    assert len(taken) == 2 + fails
    assert next(stream, "the end") == "the end"
