"""A ZeroMQ service that embeds zray, and runs the same code under each supported event loop.

``python -m tests.cluster.embedding_program LOOP DIRECTORY`` serves an actor named LOOP until its
stop() is called, then prints a report of the process state that zray left changed. Each loop needs
only one line for zray, which watches the descriptor.
"""

import json
import sys

if sys.argv[1:2] == ["gevent"]:
    from gevent import monkey

    monkey.patch_all()

import asyncio
import contextlib
import logging
import os
import select
import signal
import threading
from collections.abc import Callable
from typing import Any

import zmq

import zray
from tests.cluster.programs import double
from tests.leaks import open_descriptors
from tests.waiting import wait_until

Embedded = Any
GONE_S = 5.0


def surroundings() -> dict[str, Any]:
    """Return the process state that an embedded library could change."""
    return {
        "threads": sorted(thread.name for thread in threading.enumerate()),
        "native threads": len(os.listdir("/proc/self/task")),
        "descriptors": sorted(open_descriptors().items()),
        "signals": [repr(signal.getsignal(each)) for each in signal.valid_signals()],
        "hooks": [repr(sys.excepthook), repr(threading.excepthook), repr(sys.unraisablehook)],
        "logging": [repr(logging.root.handlers), repr(logging.getLogger("zray").handlers)],
        "folder": os.getcwd(),
        "environment": dict(os.environ),
        "path": sys.path[:],
    }


class Prices:
    """The object that the service serves as an actor."""

    def __init__(self, got: list[int], stop: Callable[[], None]) -> None:
        self._got = got
        self._stop = stop

    def quote(self, name: str) -> tuple[str, float]:
        return name, 3.5

    def got(self) -> list[int]:
        return self._got

    def stop(self) -> str:
        self._stop()
        return "stops"


class Service:
    """The loop-independent part of the service, which makes and receives calls."""

    def __init__(self) -> None:
        self.got: list[int] = []
        self.is_over = False
        self.leave: Callable[[], object] = bool
        """Stops the loop, for loops that do not poll a flag."""

    def start(self, embedded: Embedded) -> None:
        embedded.serve(sys.argv[1], Prices(self.got, self.stop), namespace="loops")
        double.remote(21).add_done_callback(lambda ref: self.got.append(zray.get(ref)))

    def stop(self) -> None:
        self.is_over = True
        self.leave()


def poller(service: Service, embedded: Embedded, router: zmq.Socket[bytes]) -> None:
    watched = zmq.Poller()
    watched.register(router, zmq.POLLIN)
    watched.register(embedded, zmq.POLLIN)
    while not service.is_over:
        for source, _event in watched.poll():
            if source is not router:
                embedded.process()


def select_(service: Service, embedded: Embedded, _router: Any) -> None:
    while not service.is_over:
        select.select([embedded], [], [])
        embedded.process()


async def _until_over(service: Service, embedded: Embedded) -> None:
    over = asyncio.Event()
    service.leave = over.set
    async with embedded:
        service.got.append(await double.remote(4))
        await over.wait()


def asyncio_(service: Service, embedded: Embedded, _router: Any) -> None:
    asyncio.run(_until_over(service, embedded))


def uvloop(service: Service, embedded: Embedded, _router: Any) -> None:
    import uvloop

    uvloop.run(_until_over(service, embedded))


def tornado(service: Service, embedded: Embedded, _router: Any) -> None:
    from tornado.ioloop import IOLoop

    loop = IOLoop()
    loop.add_handler(embedded, lambda *_ready: embedded.process(), IOLoop.READ)
    service.leave = loop.stop
    loop.start()
    loop.remove_handler(embedded)
    loop.close()


def gevent(service: Service, embedded: Embedded, _router: Any) -> None:
    import gevent.event

    watcher = gevent.get_hub().loop.io(embedded.fileno(), 1)
    watcher.start(embedded.process)
    over = gevent.event.Event()
    service.leave = over.set
    over.wait()
    watcher.stop()
    watcher.close()


def thread(service: Service, embedded: Embedded, _router: Any) -> None:
    over = threading.Event()
    service.leave = over.set
    runs = threading.Thread(target=embedded.run)
    runs.start()
    over.wait()
    embedded.close()
    runs.join()


LOOPS = {
    "poller": poller,
    "select": select_,
    "asyncio": asyncio_,
    "uvloop": uvloop,
    "tornado": tornado,
    "gevent": gevent,
    "thread": thread,
}


def _warm_up_uvloop() -> None:
    import uvloop

    uvloop.run(asyncio.sleep(0))


def _warm_up_gevent() -> None:
    import gevent

    gevent.spawn(bool).join()


def _warm_up_tornado() -> None:
    from tornado.ioloop import IOLoop

    loop = IOLoop()
    loop.add_callback(loop.stop)
    loop.start()
    loop.close()


WARM_UPS = {"uvloop": _warm_up_uvloop, "tornado": _warm_up_tornado, "gevent": _warm_up_gevent}
"""Warm-up functions for loops that keep global state after their first run."""


def main() -> None:
    context = zmq.Context()
    router = context.socket(zmq.ROUTER)
    router.bind("inproc://service")
    WARM_UPS.get(sys.argv[1], bool)()
    before, service = surroundings(), Service()
    embedded = zray.embed(sys.argv[2])
    service.start(embedded)
    threads = threading.active_count()
    LOOPS[sys.argv[1]](service, embedded, router)
    embedded.close()
    # ZeroMQ's threads exit asynchronously, and gevent needs one more loop iteration.
    with contextlib.suppress(AssertionError):
        wait_until(lambda: surroundings() == before, GONE_S)
    after = surroundings()
    router.close()
    context.term()  # It would block for ever if zray had left a socket open.
    report = {
        "threads": threads - len(before["threads"]),
        "changed": {name: [was, after[name]] for name, was in before.items() if was != after[name]},
    }
    print(json.dumps(report))


if __name__ == "__main__":
    main()
