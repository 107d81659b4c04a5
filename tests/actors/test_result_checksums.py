"""A pending reference in a result counts by the arguments of its task."""

from types import SimpleNamespace

import pytest

from zray.compat.legacy_results import ResultChecksums


def attempt(worker, *calls):
    """Submit tasks, and return what stands for the reference of each."""
    runtime = SimpleNamespace(hooks=SimpleNamespace(on_work=None), results={})
    checksums = ResultChecksums(runtime)
    checksums.begin()
    for number, call in enumerate(calls, worker):
        runtime.hooks.on_work(number, call)
    numbers = range(worker, worker + len(calls))
    return [checksums._of_ref(SimpleNamespace(key=each, id=b"%d" % each)) for each in numbers]


@pytest.mark.reaches("compat.legacy_results._REFS_MAX", 2)
def test_a_forgotten_reference_counts_as_different():
    first, retry = attempt(10, "a", "b", "c"), attempt(20, "a", "b", "other")
    assert [one == other for one, other in zip(first, retry, strict=True)] == [False, True, False]
