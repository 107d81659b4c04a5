"""A TCP proxy that can reset or stall the connections to a node.

The node advertises the proxy's address, so all of its inbound connections pass through it.
"""

import asyncio
import contextlib
import socket
import struct
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self

_RESET = struct.pack("ii", 1, 0)


def free_port(host: str = "127.0.0.1") -> int:
    """Return a port that is currently unused."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family) as probe:
        probe.bind((host, 0))
        return int(probe.getsockname()[1])


class Forwarder:
    """Forwards a local port to a target port. Use it as a context manager, or call close()."""

    def __init__(self, port: int, *, host: str = "127.0.0.1") -> None:
        self._target = (host, port)
        self.opened = 0
        """The number of connections opened so far."""
        self._writers: set[asyncio.StreamWriter] = set()
        self._loop = asyncio.new_event_loop()
        self._passes = asyncio.Event()
        self._passes.set()
        self._server = self._loop.run_until_complete(asyncio.start_server(self._connected, host, 0))
        shown = f"[{host}]" if ":" in host else host
        self.address = f"{shown}:{self._server.sockets[0].getsockname()[1]}"
        self._thread = threading.Thread(target=self._loop.run_forever, name="forwarder")
        self._thread.start()

    async def _connected(
        self, near_in: asyncio.StreamReader, near_out: asyncio.StreamWriter
    ) -> None:
        self._writers.add(near_out)
        with contextlib.suppress(OSError, asyncio.CancelledError):
            far_in, far_out = await asyncio.open_connection(*self._target)
            self._writers.add(far_out)
            self.opened += 1
            await asyncio.gather(self._pump(near_in, far_out), self._pump(far_in, near_out))
        near_out.close()

    async def _pump(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        try:
            while data := await source.read(65536):
                await self._passes.wait()
                sink.write(data)
                await sink.drain()
        finally:
            sink.close()
            self._writers.discard(sink)

    def _do(self, step: Callable[[], Any]) -> None:
        """Run a function in the loop's thread, and wait for it."""
        done = threading.Event()

        def do() -> None:
            step()
            done.set()

        self._loop.call_soon_threadsafe(do)
        assert done.wait(10)

    def cut(self) -> None:
        """Reset all open connections, but keep accepting new ones."""
        self._do(self._abort)

    def _abort(self) -> None:
        for writer in self._writers:
            its = writer.transport.get_extra_info("socket")
            with contextlib.suppress(OSError):
                its.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            writer.transport.abort()
        self._writers.clear()

    def deaf(self) -> None:
        """Stop forwarding, and hold the data back."""
        self._do(self._passes.clear)

    def hear(self) -> None:
        """Resume forwarding, starting with the held data."""
        self._do(self._passes.set)

    def close(self) -> None:
        """Close all connections, and stop the thread."""
        asyncio.run_coroutine_threadsafe(self._end(), self._loop).result(10)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._loop.close()

    async def _end(self) -> None:
        self._loop.remove_reader(self._server.sockets[0].fileno())
        for _ in range(5):  # An accepted socket takes a few iterations to reach _connected().
            await asyncio.sleep(0)
        self._server.close()
        self._abort()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.sleep(0)  # Transports close their sockets in the next loop iteration.

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        self.close()
