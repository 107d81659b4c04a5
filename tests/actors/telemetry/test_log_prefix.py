"""Tests that each line of a worker's output is prefixed with the running task's name."""

import io
from collections.abc import Iterator

import pytest

from zray.actors import current_task
from zray.actors.telemetry.log_prefix import PrefixedStream, finish_lines
from zray.client.task_context import Execution, ExecutionInfo
from zray.protocol.log_lines import split


@pytest.fixture(autouse=True)
def running() -> Iterator[Execution]:
    """Pretend that a task runs in the main thread."""
    current_task.main = Execution(b"", 1, "task", ExecutionInfo({}, []))
    yield current_task.main
    current_task.main = None


@pytest.fixture
def stream() -> PrefixedStream:
    """Return an in-memory stream."""
    return PrefixedStream(io.TextIOWrapper(io.BytesIO(), encoding="utf-8"))


def printed(stream: PrefixedStream) -> list[tuple[str, str]]:
    """Return the lines as a node would parse them."""
    stream.flush()
    memory = stream.buffer
    assert isinstance(memory, io.BytesIO)
    return [split(line) for line in memory.getvalue().decode().split("\n")]


def test_every_line_is_prefixed_however_it_is_written(stream: PrefixedStream) -> None:
    print("a", "b", file=stream)
    print(file=stream)
    assert stream.write("one\ntwo") == len("one\ntwo")
    stream.write("")
    stream.write(", still two\n\nfour\n")
    texts = ["a b", "", "one", "two, still two", "", "four"]
    assert printed(stream) == [*(("task", text) for text in texts), ("", "")]


def test_an_actor_is_named_by_its_class(stream: PrefixedStream, running: Execution) -> None:
    running.info.class_name = running.info.printed_name = "Counter"
    print("x", file=stream)
    assert printed(stream)[0] == ("Counter", "x")


def test_output_outside_of_a_task_has_no_prefix(stream: PrefixedStream) -> None:
    current_task.main = None
    print("x", file=stream)
    assert printed(stream)[0] == ("", "x")


def test_a_partial_line_is_not_joined_with_the_output_of_the_next_task(
    stream: PrefixedStream, running: Execution
) -> None:
    stream.write("50 %")
    stream.write(", 100 %")
    running.number += 1
    stream.write("next\n")
    assert [text for _name, text in printed(stream)][:2] == ["50 %, 100 %", "next"]


def test_a_partial_line_is_flushed_when_its_task_ends(stream: PrefixedStream) -> None:
    stream.write("50 %")
    finish_lines()
    stream.write("next")
    finish_lines()
    memory = stream.buffer
    assert isinstance(memory, io.BytesIO)
    assert [split(line)[1] for line in memory.getvalue().decode().split("\n")] == [
        "50 %",
        "next",
        "",
    ]


@pytest.mark.parametrize("end", ["close", "detach"])
def test_finishing_lines_tolerates_a_closed_stream(stream: PrefixedStream, end: str) -> None:
    stream.write("50 %")
    getattr(stream, end)()
    finish_lines()
