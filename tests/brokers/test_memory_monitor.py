"""When a node looks at its memory again.

What    MemoryMonitor with a scheduler that runs nothing, and limits that the test says.
"""

from __future__ import annotations

from math import inf
from types import SimpleNamespace
from typing import Any, cast

from zray.brokers.memory_monitor import MemoryMonitor
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.scheduler import Scheduler
from zray.store.available_memory import Headroom


def test_where_nobody_can_say_what_is_left_the_next_look_is_that_of_the_sweep() -> None:
    """No file can be opened, say: the node would else look without a pause."""
    limits = [Headroom(1 << 20, 1 << 30, "the machine")]
    room = cast(Any, SimpleNamespace(headrooms=lambda: limits))
    scheduler = Scheduler(ResourceSet({"CPU": 10_000}), pool_size=1)
    scheduler.oom_policy.has_held_back = True
    memory = MemoryMonitor(scheduler, cast(Any, SimpleNamespace(by_process={})), room)
    memory.sample(1.0)
    assert memory.due < 2.0
    limits.clear()
    memory.sample(2.0)
    assert memory.due == inf
