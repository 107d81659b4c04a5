"""Tests when a node next polls its memory usage."""

from math import inf
from types import SimpleNamespace
from typing import Any, cast

from zray.brokers.memory_monitor import MemoryMonitor
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.scheduler import Scheduler
from zray.store.available_memory import Headroom


def test_the_monitor_waits_for_the_next_sweep_if_memory_limits_are_unreadable() -> None:
    """The node would otherwise busy-loop, for example when it cannot open any file."""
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
