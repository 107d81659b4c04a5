"""Tests the forwarding of worker output to a driver: backlog limit and deduplication."""

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from zray.brokers.processes.sender import ProcessSender
from zray.brokers.telemetry.log_forwarding import LogForwarder, RepeatedLines
from zray.protocol import messages
from zray.protocol.ids import external_process_id, node_id
from zray.protocol.limits import CONTROL_BACKLOG_BYTES_MAX, OUTPUT_BACKLOG_BYTES_MAX
from zray.protocol.log_lines import PROGRESS_PREFIX

NODE = node_id(b"node")
DRIVER = external_process_id(NODE, b"dddd")
LINE = ("f 7", False, "printed")


def _driver(unread_bytes: int) -> Any:
    lifeline = SimpleNamespace(outbound_bytes=unread_bytes, queue=lambda _packed: None)
    return SimpleNamespace(process_id=DRIVER, details={}, control_channel=lifeline, dropped_lines=0)


@pytest.mark.reaches("OUTPUT_BACKLOG_BYTES_MAX")
def test_lines_for_a_driver_that_does_not_read_are_bounded_and_counted() -> None:
    told: list[Any] = []
    post = SimpleNamespace(notify=lambda *said: told.append(said))
    driver = _driver(OUTPUT_BACKLOG_BYTES_MAX + 1)
    printed = LogForwarder(
        NODE, cast(ProcessSender, post), {DRIVER: driver}, job_of=lambda _worker: "", log=None
    )
    for each in "abc":
        printed.show(DRIVER.hex(), [(LINE[0], False, each), LINE])
    assert told == []
    driver.control_channel.outbound_bytes = 0
    last = (LINE[0], False, "last")
    printed.show(DRIVER.hex(), [last])
    ((process, log),) = told
    assert (process, log.lines[1:]) == (DRIVER, [last])
    assert log.lines[0][2].startswith("6 lines were dropped")


def test_a_thousand_equal_lines_fold_into_one_line_and_a_count() -> None:
    told: list[Any] = []
    post = SimpleNamespace(notify=lambda *said: told.extend(said[1].lines))
    drivers = {DRIVER: _driver(0)}
    printed = LogForwarder(
        NODE, cast(ProcessSender, post), drivers, job_of=lambda _worker: "", log=None
    )
    for pid in range(500):
        printed.show(DRIVER.hex(), [("f 7", False, "same"), (f"f {pid}", False, "same")])
    assert told == [("f 7", False, "same")]
    printed.flush_repeats()
    assert told[1:] == [("f 499", False, "same [999 times more]")]
    printed.flush_repeats()
    printed.show(DRIVER.hex(), [("f 7", False, "same"), ("f 7", True, "same"), ("g 7", True, "")])
    printed.show(DRIVER.hex(), [("g 7", True, "")])
    assert told[2:] == [
        *(("f 7", False, "same"), ("f 7", True, "same"), ("g 7", True, ""), ("g 7", True, "")),
    ]
    drivers.clear()
    printed.flush_repeats()
    assert len(told) == 6


@pytest.mark.reaches("CONTROL_BACKLOG_BYTES_MAX")
def test_reminders_are_skipped_for_a_driver_that_does_not_read() -> None:
    queued: list[bytes] = []
    driver = _driver(CONTROL_BACKLOG_BYTES_MAX + 1)
    driver.control_channel.queue = queued.append
    processes: Any = SimpleNamespace(by_id={DRIVER: driver})
    post = ProcessSender(NODE, Mock(), processes, Mock(), Mock())
    post.notify_best_effort(DRIVER, messages.ReclaimStore())
    assert queued == []
    driver.control_channel.outbound_bytes = 0
    post.notify_best_effort(DRIVER, messages.ReclaimStore())
    assert len(queued) == 1


def test_equal_progress_bar_states_are_not_folded() -> None:
    state = ("f 7", False, PROGRESS_PREFIX + "{}")
    lines = RepeatedLines()
    assert lines.fold([state, state, state]) == [state, state, state]
    assert lines.flush() == []


@pytest.mark.reaches("brokers.telemetry.log_forwarding._RECENT_WORKERS_MAX", 1)
@pytest.mark.reaches("brokers.telemetry.log_forwarding._RECENT_LINES_MAX", 2)
@pytest.mark.reaches("brokers.telemetry.log_forwarding._RECENT_LINE_LEN_MAX", 4)
def test_only_the_recent_lines_are_cut_and_the_driver_gets_all_of_them() -> None:
    printed = LogForwarder(NODE, Mock(), {}, job_of=lambda _worker: "job", log=None)
    lines = ["one", "four", "seventeen"]
    for worker in (b"first", b"second"):
        printed.add(Mock(process=worker, label="f", pid=7), False, lines)
    assert [*printed.recent(b"first")] == []
    assert [line[-1] for line in printed.recent(b"second")] == ["four", "sev…"]
    assert [text for _label, _is_stderr, text in printed.unsent["job"]] == 2 * lines
