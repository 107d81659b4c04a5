"""The node's event loop on a virtual clock, for unit tests of its coroutines."""

from unittest.mock import Mock

from zray.brokers.processes.futures import resume
from zray.brokers.processes.loop import Loop


class VirtualLoop(Loop):
    def __init__(self, now=0.0):
        super().__init__(Mock(), Mock(), now)

    def advance(self, seconds=0.0):
        """Fire every timer of the next seconds at its own time."""
        end = self.now + seconds
        while self.next_timer_at <= end:
            self.now = max(self.now, self.next_timer_at)
            self.run_timers()
        self.now = end


def outcome(work, into=None):
    """Start a coroutine, and return a list that receives its result or its exception."""
    into = [] if into is None else into

    async def run():
        try:
            into.append(await work)
        except Exception as error:
            into.append(error)

    resume(run())
    return into
