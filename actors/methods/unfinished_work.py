"""The asyncio tasks that an upgrade must let finish, in an actor of any kind or in a key."""

import asyncio
import sys
import time
from collections.abc import Callable, Collection, Iterable
from typing import Any

from zray.protocol import knobs
from zray.protocol.sizes import listed

from .background_work import describe, lineage_of, live_work, origins, owned_by
from .consumers import Work, find_consumers, holds_batch, holds_popped_item
from .references import frames_of, package_of

POLL_S = 0.005
OPEN_ENDED_S = 1.0
"""The wait for work that may never end by itself, such as a loop that a call has started."""
_NAMES_SHOWN = knobs.counts(5)
"""The number of calls, tasks or threads that a message names. It counts the others."""


def is_from_call(task: Work) -> bool:
    return task in origins and origins[task].is_from_call


def unfinished_tasks(
    value: Any,
    tasks: Collection[Work],
    *,
    with_open_ended: bool,
    is_of_call: Callable[[Any], bool] = is_from_call,
    others: Iterable[Work] = (),
) -> list[Work]:
    """Return the busy consumers, and an instance's tasks that consumers have started.

    Call it in the thread of their loop.

    Args:
        with_open_ended: add the tasks of calls, and those with a list's item or part of a batch.
        others: further tasks, which may run get() for a consumer.
    """
    consumers = find_consumers(tasks, {*tasks, *others, *live_work(())})
    jobs = [
        task
        for task in tasks
        if task not in consumers and {*map(package_of, frames_of(task))} != {"asyncio"}
        if any(each in consumers for each in lineage_of(task))
        or (with_open_ended and (is_of_call(task) or holds_popped_item(task)))
    ]
    return owned_by(value, jobs, is_shared=False) + [
        task
        for task, is_busy in consumers.items()
        if is_busy or (with_open_ended and holds_batch(task, value))
    ]


async def finish_tasks(value: Any, timeout_s: float) -> list[Work]:
    """Let the other tasks of the running loop finish their items. Return those that have not."""
    left: list[Work] = []
    for with_open_ended, wait_s in ((False, timeout_s), (True, OPEN_ENDED_S)):
        until = time.monotonic() + wait_s
        while True:
            others = [each for each in asyncio.all_tasks() if each is not asyncio.current_task()]
            left = unfinished_tasks(value, others, with_open_ended=with_open_ended)
            if not left or time.monotonic() >= until:
                break
            await asyncio.sleep(POLL_S)
    return left


def warn_of_cancelled(actor: str, tasks: Iterable[Work]) -> None:
    if names := sorted(map(describe, tasks)):
        print(
            f"{actor} is being upgraded, and its {some_of(names)} is cancelled, so an item in"
            " progress may be lost. Mark finished items with task_done() and raise drain_timeout,"
            " or end that work before the upgrade",
            file=sys.stderr,
        )


def some_of(names: list[str]) -> str:
    return listed(names, _NAMES_SHOWN, lambda: knobs.reached("_NAMES_SHOWN"))
