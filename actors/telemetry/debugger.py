"""The remote pdb that breakpoint() opens in a worker. It is imported only on first use.

It listens on a socket in the node's directory, which only this user can access, prints how to
attach, and waits. The program continues if the client detaches.
"""

import os
import select
import socket
import sys
from pdb import Pdb
from types import FrameType
from typing import Any, TextIO

from zray.client.core_worker import CoreWorker
from zray.host.node_directory import BREAKPOINT_SUFFIX

_POLL_S = 0.2
"""The interval at which the wait checks whether its task was cancelled."""


def wait_for_debugger(runtime: CoreWorker, frame: FrameType) -> None:
    """Wait for a client to attach, and debug `frame` from its next line."""
    path = os.path.join(runtime.connection.directory, f"{os.getpid()}{BREAKPOINT_SUFFIX}")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        try:
            listener.listen(1)
            where = f"{frame.f_code.co_filename}:{frame.f_lineno}"
            print(
                f"breakpoint() at {where} waits: on {socket.gethostname()} run"
                f" zray-node debug {os.getpid()} --dir {runtime.connection.directory}",
                file=sys.stderr,
                flush=True,
            )
            while not select.select([listener], [], [], _POLL_S)[0]:
                if runtime.hooks.check_interrupt is not None:
                    runtime.hooks.check_interrupt()
            connection = listener.accept()[0]
        finally:
            os.unlink(path)
    _Debugger(connection).set_trace(frame)


class _Debugger(Pdb):
    """pdb over a socket connection, which is closed when the debugging ends."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        # Separate streams, because a read-write text stream drops buffered input on a write.
        self._streams: tuple[TextIO, TextIO] = (
            connection.makefile("r", encoding="utf-8", errors="replace"),
            connection.makefile("w", encoding="utf-8", errors="replace"),
        )
        read, write = self._streams
        super().__init__(stdin=read, stdout=write, nosigint=True, readrc=False)
        self.use_rawinput = False
        self.prompt = "(zray) "

    def cmdloop(self, intro: Any = None) -> None:
        """Read commands until one resumes the program, or the task is cancelled."""
        try:
            super().cmdloop(intro)
        except (KeyboardInterrupt, OSError) as error:
            if isinstance(error, KeyboardInterrupt):
                self.set_quit()
            else:  # The client has disconnected.
                self.clear_all_breaks()
                self.set_continue()

    def do_EOF(self, arg: str) -> bool:
        """Continue without breakpoints, because the client has detached."""
        self.clear_all_breaks()
        self.set_continue()
        return True

    def set_continue(self) -> None:
        """Continue, and close the connection if no breakpoints are left."""
        super().set_continue()
        if not self.breaks:
            self._close()

    def set_quit(self) -> None:
        """Raise BdbQuit in the debugged code, and close the connection."""
        super().set_quit()
        self._close()

    def _close(self) -> None:
        for stream in self._streams:
            try:
                stream.close()
            except OSError:
                pass  # The client closed first, so unread output is useless.
        self._connection.close()
