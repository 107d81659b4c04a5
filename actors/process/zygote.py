"""The zygote: a process that has imported everything and forks workers in 2 ms.

What    Imports once, then forks at every FORK; reaps its children and reports how they ended.
        Stops those that host actors while their lease is over (lease_fencing.py).
        It never makes a zmq context: a fork after one would keep its peers' descriptors open.
Never   runs user code, starts a thread, or outlives its node.
"""

from __future__ import annotations

import contextlib
import errno
import gc
import math
import os
import select
import signal
import socket
import sys
import time
from typing import Any

from zray.net.unix_stream import Channel
from zray.net.wakeup_fd import Wake
from zray.protocol import frames, messages
from zray.store.lease_table import LeaseTable

from ..runtime_env.activation import enter
from ..runtime_env.file_cache import Unused
from .bootstrap import begin, import_everything, prepare
from .lease_fencing import Guards
from .reaper import WORKER_VARIABLE, Descendants, adopt_orphans, end_all, lead_group

_NOT_OURS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""Sent to a group, a session or by name. The node decides what follows: its EOF reaches us."""


def serve(descriptor: int, directory: str, begun: int) -> int:
    """Serve FORK until the node goes; then end every child.

    Args:
        descriptor: of the stream to the node.
        directory: the node's.
        begun: descriptor of the memory where workers note which calls have begun.
    """
    os.set_inheritable(begun, False)  # Forked workers have it; what they start does not.
    # Who has started the node may have blocked some, and whatever it started has got that from it.
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for number in _NOT_OURS:
        signal.signal(number, signal.SIG_IGN)
    channel = Channel(socket.socket(fileno=descriptor))
    import_everything()
    adopt_orphans()
    wake = Wake()
    signal.signal(signal.SIGCHLD, lambda _number, _frame: wake.set())
    gc.collect()
    gc.freeze()  # Collections in children must not touch, and so copy, these pages.
    channel.send(frames.pack(messages.ZYGOTE_READY, os.getpid()))
    children: dict[int, bytes] = {}
    descendants = Descendants()
    unused = Unused(directory)
    guards: Guards | None = None
    poller = select.poll()
    poller.register(channel.fileno(), select.POLLIN)
    poller.register(wake.fileno(), select.POLLIN)
    channel.socket.setblocking(False)
    alive = True
    while alive:
        guarded_s = None if guards is None else guards.enforce(time.monotonic())
        dues_s = (guarded_s, descendants.look(), unused.look())
        due_s = min((due_s for due_s in dues_s if due_s is not None), default=None)
        poller.poll(None if due_s is None else math.ceil(due_s * 1000))
        wake.clear()
        received, alive = channel.drain()
        for packed in received:
            _version, kind, _payload_count, *fields = frames.unpack(packed)
            if kind == messages.FORK:
                process, details = fields
                request = [process, {**details, "begun": begun}]
                pid = _fork(channel, children, descendants, request, directory)
                unused.begin(pid, details["env"])
            elif kind == messages.GUARD:
                guards = guards or Guards(_lease_table(channel))
                _guard(guards, children, *fields)
        alive = _reap(channel, children, guards, descendants, unused) and alive
    end_all(children)
    return 0


def _lease_table(channel: Channel) -> LeaseTable:
    """Return the node's table of leases, which came with its first GUARD."""
    return LeaseTable(channel.descriptors.popleft(), writable=False)


def _guard(guards: Guards, children: dict[int, bytes], process: bytes, slot: int) -> None:
    for pid, child in children.items():
        if child == process:
            guards.add(pid, slot)


def _reap(
    channel: Channel,
    children: dict[int, bytes],
    guards: Guards | None,
    descendants: Descendants,
    unused: Unused,
) -> bool:
    """Take leave of the dead, and tell of the workers among them; False where nobody listens."""
    while (pid := _dead_child()) is not None:
        if pid in children:
            descendants.ended(pid)  # Until it is reaped, its number is its group's for certain.
        _pid, status = os.waitpid(pid, 0)
        descendants.reaped(pid)
        unused.ended(pid)
        if children.pop(pid, None) is None:
            continue  # A process of a task, whose own parent was dead.
        if guards is not None:
            guards.forget(pid)
        try:
            _send(channel, frames.pack(messages.CHILD_EXITED, pid, status))
        except OSError:
            return False
    return True


def _dead_child() -> int | None:
    try:
        found = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return None
    return None if found is None else found.si_pid


def _send(channel: Channel, message: bytes) -> None:
    channel.socket.setblocking(True)
    try:
        channel.send(message)
    finally:
        channel.socket.setblocking(False)


def _fork(
    channel: Channel,
    children: dict[int, bytes],
    descendants: Descendants,
    request: list[Any],
    directory: str,
) -> int:
    """Fork a worker; returns its pid, or below 0 why there is none."""
    process, arguments = request
    out, err = channel.descriptors.popleft(), channel.descriptors.popleft()
    try:
        pid = os.fork()
    except OSError as error:
        pid = -(error.errno or errno.EAGAIN)  # For want of memory, or of processes: not for good.
    if pid == 0:
        _become_worker(channel, process, arguments, directory, out, err)
    if pid > 0:
        descendants.begin(pid, process, (out, err))
        children[pid] = process
    os.close(out)
    os.close(err)
    _send(channel, frames.pack(messages.FORKED, process, pid))
    return pid


def _become_worker(
    channel: Channel, process: bytes, arguments: dict[str, Any], directory: str, out: int, err: int
) -> None:
    """Turn this forked child into a worker. Never returns."""
    status = 1
    try:
        lead_group()
        channel.close()
        for number in (signal.SIGCHLD, *_NOT_OURS):
            signal.signal(number, signal.SIG_DFL)
        os.dup2(out, 1)
        os.dup2(err, 2)
        os.close(out)
        os.close(err)
        prepare()
        variables, begun = arguments["env"], arguments["begun"]
        region = arguments["region"]
        os.environ[WORKER_VARIABLE] = process.hex()
        told = {"process": process.hex(), "begun": begun, "region": region}
        refusal = enter(directory, variables, told)
        status = begin(directory, process, (begun, region), variables=variables, refusal=refusal)
    except BaseException:
        import traceback

        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(status)
