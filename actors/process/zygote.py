"""The zygote: a process that has imported everything, and forks a worker in 2 ms.

It forks on each FORK, reaps its children and reports their exits, and fences workers whose lease
has expired (lease_fencing.py). It exits with its node. It runs no user code, starts no threads and
creates no zmq context: a fork would otherwise keep the peers' descriptors open.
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
from zray.net.wakeup_fd import WakeupFd
from zray.protocol import frames, messages
from zray.store.lease_table import LeaseTable

from ..runtime_env.activation import activate
from ..runtime_env.file_cache import CacheEvictor
from .bootstrap import import_everything, prepare, run_worker
from .lease_fencing import LeaseFencing
from .reaper import WORKER_VARIABLE, Reaper, adopt_orphans, kill_all, lead_group

_IGNORED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""Signals sent to a whole group or by name. The node handles them, and the zygote sees its EOF."""


def serve(descriptor: int, directory: str, started_fd: int) -> int:
    """Serve FORK requests until the node exits, and then kill all children.

    Args:
        descriptor: the stream to the node.
        directory: the node's directory.
        started_fd: the descriptor of the memory in which workers record started calls.
    """
    os.set_inheritable(started_fd, False)  # Workers get it, but not their subprocesses.
    # The node's parent may have blocked some signals, and the mask is inherited.
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for number in _IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    channel = Channel(socket.socket(fileno=descriptor))
    import_everything()
    adopt_orphans()
    wake = WakeupFd()
    signal.signal(signal.SIGCHLD, lambda _number, _frame: wake.set())
    gc.collect()
    gc.freeze()  # Otherwise the children's collections would copy these pages.
    channel.send(frames.pack(messages.ZYGOTE_READY, os.getpid()))
    children: dict[int, bytes] = {}
    reaper = Reaper()
    evictor = CacheEvictor(directory)
    fencing: LeaseFencing | None = None
    poller = select.poll()
    poller.register(channel.fileno(), select.POLLIN)
    poller.register(wake.fileno(), select.POLLIN)
    channel.socket.setblocking(False)
    alive = True
    while alive:
        fencing_s = None if fencing is None else fencing.enforce(time.monotonic())
        deadlines_s = (fencing_s, reaper.tick(), evictor.tick())
        due_s = min((due_s for due_s in deadlines_s if due_s is not None), default=None)
        poller.poll(None if due_s is None else math.ceil(due_s * 1000))
        wake.clear()
        received, alive = channel.drain()
        for packed in received:
            _version, kind, _payload_count, *fields = frames.unpack(packed)
            if kind == messages.FORK:
                process, details = fields
                request = [process, {**details, "begun": started_fd}]
                pid = _fork(channel, children, reaper, request, directory)
                evictor.worker_started(pid, details["env"])
            elif kind == messages.FENCE_WORKER:
                fencing = fencing or LeaseFencing(_lease_table(channel))
                _fence_worker(fencing, children, *fields)
        alive = _reap(channel, children, fencing, reaper, evictor) and alive
    kill_all(children)
    return 0


def _lease_table(channel: Channel) -> LeaseTable:
    """Return the node's lease table, whose descriptor came with the first FENCE_WORKER."""
    return LeaseTable(channel.descriptors.popleft(), writable=False)


def _fence_worker(
    fencing: LeaseFencing, children: dict[int, bytes], process: bytes, slot: int
) -> None:
    for pid, child in children.items():
        if child == process:
            fencing.add(pid, slot)


def _reap(
    channel: Channel,
    children: dict[int, bytes],
    fencing: LeaseFencing | None,
    reaper: Reaper,
    evictor: CacheEvictor,
) -> bool:
    """Reap dead children and report the workers among them; return False if the node has gone."""
    while (pid := _dead_child()) is not None:
        if pid in children:
            reaper.worker_died(pid)  # Until it is reaped, its group id cannot be reused.
        _pid, status = os.waitpid(pid, 0)
        reaper.reaped(pid)
        evictor.worker_died(pid)
        if children.pop(pid, None) is None:
            continue  # An adopted subprocess of a task.
        if fencing is not None:
            fencing.forget(pid)
        try:
            _send(channel, frames.pack(messages.CHILD_EXITED, pid, status))
        except OSError:
            return False
    return True


def _dead_child() -> int | None:
    try:
        info = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return None
    return None if info is None else info.si_pid


def _send(channel: Channel, message: bytes) -> None:
    channel.socket.setblocking(True)
    try:
        channel.send(message)
    finally:
        channel.socket.setblocking(False)


def _fork(
    channel: Channel,
    children: dict[int, bytes],
    reaper: Reaper,
    request: list[Any],
    directory: str,
) -> int:
    """Fork a worker, and return its pid or a negated errno."""
    process, arguments = request
    out, err = channel.descriptors.popleft(), channel.descriptors.popleft()
    try:
        pid = os.fork()
    except OSError as error:
        pid = -(error.errno or errno.EAGAIN)  # A temporary lack of memory or processes.
    if pid == 0:
        _become_worker(channel, process, arguments, directory, out, err)
    if pid > 0:
        reaper.worker_started(pid, process, (out, err))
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
        for number in (signal.SIGCHLD, *_IGNORED_SIGNALS):
            signal.signal(number, signal.SIG_DFL)
        os.dup2(out, 1)
        os.dup2(err, 2)
        os.close(out)
        os.close(err)
        prepare()
        variables, started_fd = arguments["env"], arguments["begun"]
        region = arguments["region"]
        os.environ[WORKER_VARIABLE] = process.hex()
        request = {"process": process.hex(), "begun": started_fd, "region": region}
        setup_error = activate(directory, variables, request)
        status = run_worker(
            directory, process, (started_fd, region), variables=variables, setup_error=setup_error
        )
    except BaseException:
        import traceback

        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(status)
