"""Creates epoll objects, and waits for a single descriptor.

zray needs epoll because an epoll descriptor can itself be polled: a process nests the poller of its
direct channels inside the poller of its I/O thread.
"""

import contextlib
import select
import sys
from collections.abc import Callable

from zray.errors import NodeStartError
from zray.host.operating_system import needs_linux

READABLE = 1
WRITABLE = 4
"""The values of EPOLLIN and EPOLLOUT, which the select module defines only on Linux."""


def new_poller() -> select.epoll:
    """Return an empty epoll object. Raise NodeStartError if the system has no epoll."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None:  # gevent removes epoll from select, but keeps the original.
        with contextlib.suppress(AttributeError):
            make: Callable[[], select.epoll] = monkey.get_original("select", "epoll")
            return make()
    if not hasattr(select, "epoll"):
        raise NodeStartError(f"select.epoll is missing: {needs_linux()}")
    return select.epoll()


def is_readable(descriptor: int, timeout_s: float) -> bool:
    """Wait until a descriptor is readable or at EOF. Return False on a timeout.

    select.select() would reject descriptors from 1024 up, which programs with many files have.
    """
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(max(0.0, timeout_s) * 1000))
