"""Replies to the node's STATE_REQUEST with what this process is running and waiting for.

The I/O thread builds the reply. It neither runs user code nor waits for it, so a process replies
even if its user code hangs. A worker adds its running tasks (actors/telemetry/stack_dump.py).
"""

import linecache
import math
import os
import sys
import threading
from collections.abc import Callable, Collection
from types import CodeType, FrameType
from typing import Any

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.protocol import knobs, messages
from zray.protocol.codec import encode
from zray.protocol.limits import PROCESS_STATE_BYTES_MAX
from zray.session import debug_state
from zray.session.debug_state import Row
from zray.session.reference_counter import RefKey

ROWS_MAX = knobs.counts(1000)
"""The maximum number of rows of each kind. The rest are only counted."""

_ROWS_MIN = 20
_FRAMES_MAX = knobs.counts(30)
"""The number of innermost frames that a stack shows. Its first line counts the others."""
_TIMERS_LISTED = knobs.counts(10)
"""The number of an actor's timers that have their own rows. The others are counted by method."""
_PACKAGE = os.path.dirname(os.path.abspath(errors.__file__)) + os.sep
_INTERNAL_PATHS = (_PACKAGE, "<frozen", os.path.abspath(threading.__file__))

Details = Callable[[dict[int, FrameType], bytes | None], dict[str, Any]]
"""Returns a worker's extra state, given all threads' frames and the request's `about`."""


def install(runtime: CoreWorker, details: Details | None = None) -> None:
    """Register the handler of STATE_REQUEST."""

    def on_request(message: messages.StateRequest) -> None:
        runtime.lineage.send()  # The query may need the latest lineage.
        try:
            state = fit_to_message(state_of(runtime, message.about, details))
        except Exception as error:  # The I/O thread must survive.
            state = {"pid": os.getpid(), "error": f"{type(error).__name__}: {error}"}
        runtime.sender.notify(messages.State(message.request, state))

    runtime.connection.control_handlers[messages.StateRequest] = on_request


def state_of(runtime: CoreWorker, about: bytes | None, details: Details | None) -> dict[str, Any]:
    """Return the state of this process.

    Args:
        about: None for only the running and waiting work, b"" to add stacks, or a 16-byte id to add
            stacks and a description of that object.
    """
    threads = sys._current_frames()
    threads.pop(threading.get_ident(), None)
    state: dict[str, Any] = {"pid": os.getpid()}
    if details is not None:
        state.update(details(threads, about))
    with runtime.lock:
        state["held"] = debug_state.waiting_rows(runtime.session, ROWS_MAX)
        state["unsent"] = debug_state.unsent_call_rows(runtime.session, ROWS_MAX)
        if about:
            state["about"] = debug_state.describe_object(runtime.session, about)
    if max(len(state["held"]), len(state["unsent"])) > ROWS_MAX:
        knobs.reached("ROWS_MAX")
    if about and runtime.session.timers:
        state["timers"] = _timers_of(runtime, about)
    if about is not None:
        state["threads"] = _threads(runtime, threads)
        with runtime.lock:
            state["awaited"] = debug_state.awaited_fields(
                runtime.session, runtime.session.callbacks
            )
    return state


def _timers_of(runtime: CoreWorker, actor: bytes) -> list[list[Any]]:
    """Return [method, seconds until due, period, count] for the timers that will call an actor.

    The earliest timers have their own rows. The others share a row for each method.
    """
    timers = [each for each in runtime.call_timers.rows() if each.actor == actor]
    if len(timers) > _TIMERS_LISTED:
        knobs.reached("_TIMERS_LISTED")
    timers.sort(key=lambda each: math.inf if each.due_in_s is None else each.due_in_s)
    rows = debug_state.counted_rows(
        timers, _TIMERS_LISTED, lambda each: each._asdict(), lambda each: each.method
    )
    columns = ("method", "due_in_s", "period_s", "count")
    return [[row[name] for name in columns] for row in rows]


def _threads(runtime: CoreWorker, threads: dict[int, FrameType]) -> list[dict[str, Any]]:
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    rows = []
    for ident, frame in threads.items():
        name = names.get(ident, "")
        if not name.startswith("zray-") or is_user_code(frame):
            rows.append({"name": name, "stack": stack_of(frame), **awaited_by(runtime, ident)})
    return rows


def is_user_code(frame: FrameType | None) -> bool:
    """Return whether this frame or one of its callers is user code."""
    while frame is not None:
        if not _is_internal(frame.f_code):
            return True
        frame = frame.f_back
    return False


def _is_internal(code: CodeType) -> bool:
    """Return whether this code belongs to zray or to the startup of a process or thread."""
    return code.co_filename.startswith(_INTERNAL_PATHS)


# -- what a thread waits for -----------------------------------------------------------------------


def awaited_by(runtime: CoreWorker, thread: int) -> dict[str, Any]:
    """Describe what a thread waits for in get(), wait() or a generator, if any."""
    keys, _is_strict = runtime.receiver.awaited.get(thread, ((), False))
    return describe_wait(runtime, keys)


def describe_wait(runtime: CoreWorker, keys: Collection[RefKey]) -> dict[str, Any]:
    with runtime.lock:
        missing = [key for key in keys if not runtime.waiter.is_ready(key)]
        return debug_state.awaited_fields(runtime.session, missing or [*keys][:1])


# -- stacks ----------------------------------------------------------------------------------------


def stack_of(frame: FrameType | None) -> list[str]:
    """Return a thread's stack as lines of text, innermost last.

    zray's frames around the user's are omitted, except for the function that the user code called.
    """
    stack: list[FrameType] = []
    while frame is not None:
        stack.append(frame)
        frame = frame.f_back
    stack.reverse()
    is_internal = [_is_internal(entry.f_code) for entry in stack]
    if not all(is_internal):
        first = is_internal.index(False)
        last = len(is_internal) - 1 - is_internal[::-1].index(False)
        stack = stack[first : last + 2]
    lines = [_format_frame(entry) for entry in stack[-_FRAMES_MAX:]]
    if len(stack) > _FRAMES_MAX:
        knobs.reached("_FRAMES_MAX")
        lines.insert(0, f"… {len(stack) - _FRAMES_MAX} outer frames")
    return lines


def _format_frame(frame: FrameType) -> str:
    code = frame.f_code
    source = linecache.getline(code.co_filename, frame.f_lineno).strip()
    location = f'File "{code.co_filename}", line {frame.f_lineno}, in {code.co_name}'
    return f"{location}: {source}" if source else location


def fit_to_message(state: dict[str, Any]) -> dict[str, Any]:
    """Shrink the state to fit one message. Drop the stacks, then details, but keep the counts."""
    if _fits(state):
        return state
    knobs.reached("PROCESS_STATE_BYTES_MAX")
    state = {**state}
    if threads := state.get("threads"):
        stack = [f"… the stacks of {len(threads)} threads are too large to report"]
        state["threads"] = [{"name": "all", "stack": stack, "waits_for": []}]
    for columns in (("name", "actor"), ("name",), ()):
        for part in ("queued", "unsent", "held", "running"):
            if _fits(state):
                return state
            state[part] = fold_rows(state.get(part, []), _ROWS_MIN, columns)
    return state if _fits(state) else {"pid": state["pid"], "error": "its state is too large"}


def _fits(state: dict[str, Any]) -> bool:
    return len(encode(messages.State(0, state))) <= PROCESS_STATE_BYTES_MAX


def fold_rows(rows: list[Row], listed: int, columns: tuple[str, ...]) -> list[Row]:
    """Keep the first rows, and merge those of the rest that agree in these columns."""
    rest = debug_state.counted_rows(
        rows[listed:],
        0,
        lambda row: row if "name" in columns else {**row, "name": "other"},
        lambda row: (bool(row["actor"]), row.get("direct"), *map(row.get, columns)),
        lambda row: row.get("count", 1),
    )
    return rows[:listed] + rest
