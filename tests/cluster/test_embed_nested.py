"""Tests nested event loops, such as modal dialogs, in the user code that process() runs."""

import select
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import zray
from tests.cluster.programs import double

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def embedded() -> Iterator[Any]:
    with zray.embed("local", num_cpus=1) as session:
        yield session


def loop_until(embedded: Any, condition: Callable[[], object]) -> int:
    """Call process() only when the descriptor is readable, and return how often it was."""
    wakeups, deadline = 0, time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        if select.select([embedded], [], [], 0.05)[0]:
            wakeups += 1
            embedded.process()
    return wakeups


class Window:
    def __init__(self, embedded: Any) -> None:
        self.embedded, self.events = embedded, []

    def dialog(self, *_ref: Any) -> None:
        results: list[Any] = []
        wakeups = 0
        for count in (1, 2):  # The second call is made after the nested loop has gone idle.
            double.remote(count).add_done_callback(results.append)
            wakeups += loop_until(self.embedded, lambda: len(results) == count)  # noqa: B023
            until = time.monotonic() + 0.2
            wakeups += loop_until(self.embedded, lambda: time.monotonic() > until)  # noqa: B023
        self.events.append("closed" if wakeups < 200 else "spun")

    def stream(self) -> Iterator[int]:
        yield 1
        self.dialog()
        yield 2

    def click(self) -> None:
        self.events.append("clicked")


@pytest.mark.parametrize("place", ["callback", "method", "timer", "generator"])
def test_a_nested_loop_gets_results_and_does_not_spin(embedded: Any, place: str) -> None:
    handle = embedded.serve(place, window := Window(embedded))
    starts = {
        "callback": lambda: double.remote(0).add_done_callback(window.dialog),
        "method": handle.dialog.remote,
        "timer": handle.dialog.options(after=0.01).remote,
        "generator": handle.stream.remote,
    }
    _ref = starts[place]()
    loop_until(embedded, lambda: window.events)
    assert window.events == ["closed"]


def test_only_other_objects_are_called_during_a_method_with_a_nested_loop(embedded: Any) -> None:
    window, other = Window(embedded), Window(embedded)
    other.events = window.events
    handle = embedded.serve("window", window)
    refs = [handle.dialog.remote(), handle.click.remote()]
    refs.append(embedded.serve("other", other).click.options(after=0.05).remote())
    loop_until(embedded, lambda: all(ref.done() for ref in refs))
    assert window.events == ["clicked", "closed", "clicked"]


def test_many_callbacks_that_call_process_do_not_overflow_the_stack(embedded: Any) -> None:
    done: list[None] = []
    for _ in range(2000):
        embedded.callbacks.call_soon(lambda: done.append(embedded.process()))
    loop_until(embedded, lambda: len(done) == 2000)
