"""The debugger that breakpoint() opens in a worker, for who attaches to it.

What    A worker has no terminal. So breakpoint() listens on a socket in the node's folder, which is
        this user's alone, says how to attach, and waits. Who detaches lets the program go on.
Never   is imported before somebody calls breakpoint().
"""

from __future__ import annotations

import os
import select
import socket
import sys
from pdb import Pdb
from types import FrameType
from typing import Any, TextIO

from zray.client.core_worker import Runtime
from zray.host.node_directory import BREAKPOINT

_LOOK_S = 0.2
"""A cancelled task does not wait for a debugger any longer."""


def wait_for_debugger(runtime: Runtime, frame: FrameType) -> None:
    """Have somebody debug `frame` from its next line on.

    Args:
        runtime: of this worker.
        frame: that of who has called breakpoint().
    """
    path = os.path.join(runtime.connection.directory, f"{os.getpid()}{BREAKPOINT}")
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
            while not select.select([listener], [], [], _LOOK_S)[0]:
                if runtime.hooks.check_interrupt is not None:
                    runtime.hooks.check_interrupt()
            connection = listener.accept()[0]
        finally:
            os.unlink(path)
    _Debugger(connection).set_trace(frame)


class _Debugger(Pdb):
    """pdb at the other end of a connection, which ends when the program is to run on."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        # Two streams: one for both ways forgets what it has read when it writes.
        self._streams: tuple[TextIO, TextIO] = (
            connection.makefile("r", encoding="utf-8", errors="replace"),
            connection.makefile("w", encoding="utf-8", errors="replace"),
        )
        read, write = self._streams
        super().__init__(stdin=read, stdout=write, nosigint=True, readrc=False)
        self.use_rawinput = False
        self.prompt = "(zray) "

    def cmdloop(self, intro: Any = None) -> None:
        """Take commands until one lets the program run; a cancelled task takes no more."""
        try:
            super().cmdloop(intro)
        except (KeyboardInterrupt, OSError) as error:
            if isinstance(error, KeyboardInterrupt):
                self.set_quit()
            else:  # Who was attached is gone.
                self.clear_all_breaks()
                self.set_continue()

    def do_EOF(self, _argument: str) -> bool:
        """Let the program go on without breakpoints: who was attached has left."""
        self.clear_all_breaks()
        self.set_continue()
        return True

    def set_continue(self) -> None:
        """Run on; where no breakpoint is left nobody is needed at the other end."""
        super().set_continue()
        if not self.breaks:
            self._close()

    def set_quit(self) -> None:
        """End what runs, with BdbQuit."""
        super().set_quit()
        self._close()

    def _close(self) -> None:
        for stream in self._streams:
            try:
                stream.close()
            except OSError:
                pass  # It was closed there first, and what was not read is of no use.
        self._connection.close()
