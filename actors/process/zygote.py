"""The zygote: a process that has imported everything, and forks a worker in 2 ms.

It forks on each FORK (forker.py), reaps its children and reports their exits, and fences workers
whose lease has expired (lease_fencing.py). It exits with its node. It runs no user code, starts no
threads and creates no zmq context: a fork would otherwise keep the peers' descriptors open.
"""

import contextlib
import gc
import math
import os
import select
import signal
import socket
import time

from zray.net.unix_stream import Channel
from zray.net.wakeup_fd import WakeupFd
from zray.protocol import messages
from zray.protocol.codec import Decoder, encode, kinds_of
from zray.store.lease_table import LeaseTable

from ..runtime_env.file_cache import CacheEvictor
from .bootstrap import WorkerStart, import_everything
from .forker import IGNORED_SIGNALS, Forker
from .lease_fencing import LeaseFencing
from .reaper import Reaper, adopt_orphans, kill_all
from .template_table import ForkRequest

_COMMANDS = Decoder(kinds_of(messages.ToZygote))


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
    for number in IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    channel = Channel(socket.socket(fileno=descriptor))
    import_everything()
    zygote = _Zygote(channel, WorkerStart(directory, started_fd))
    # No collection comes first: the children would fill the holes that it leaves in shared pages.
    gc.freeze()  # Otherwise the children's collections would copy these pages.
    gc.enable()
    zygote.run()
    return 0


class _Zygote:
    def __init__(self, channel: Channel, base: WorkerStart) -> None:
        self._channel = channel
        self._children: dict[int, bytes] = {}
        """The process ids of the workers, by pid."""
        self._early_exits: dict[int, int] = {}
        """The statuses of unknown children, one of which a template may report as a worker."""
        self._has_devices = False
        self._reaper = Reaper(self._descendants_exited)
        self._evictor = CacheEvictor(base.directory)
        self._fencing: LeaseFencing | None = None
        self._unfenced: dict[bytes, int] = {}
        """The lease slots of workers whose HELLO has overtaken their template's report."""
        self._forker = Forker(
            base,
            channel,
            adopts_orphans=adopt_orphans(),
            on_forked=self._forked,
            on_preloaded=lambda job, warning: self._send(messages.Preloaded(job, warning)),
        )

    def run(self) -> None:
        wake = WakeupFd()
        signal.signal(signal.SIGCHLD, lambda _number, _frame: wake.set())
        self._send(messages.ZygoteReady(os.getpid()))
        alive = True
        while alive:
            forking_s = self._forker.run()
            self._reap()
            fencing_s = None if self._fencing is None else self._fencing.enforce(time.monotonic())
            deadlines_s = (forking_s, fencing_s, self._reaper.tick(), self._evictor.tick())
            due_s = min((due_s for due_s in deadlines_s if due_s is not None), default=None)
            poller = select.poll()
            for each in (self._channel.fileno(), wake.fileno(), *self._forker.descriptors()):
                poller.register(each, select.POLLIN)
            poller.poll(None if due_s is None else math.ceil(due_s * 1000))
            wake.clear()
            received, alive = self._channel.drain()
            for packed in received:
                self._handle(_COMMANDS.decode(packed))
        kill_all(self._children)

    def _handle(self, message: messages.ToZygote) -> None:
        descriptors = self._channel.descriptors
        if isinstance(message, messages.Fork):
            outputs = descriptors.popleft(), descriptors.popleft()
            self._forker.request(
                ForkRequest(
                    message.process, message.env, message.region, outputs, message.exec_error
                )
            )
        elif isinstance(message, messages.StartTemplate):
            self._forker.table.prepare(message.env_vars)
        elif isinstance(message, messages.SetDeviceVariables):
            self._has_devices = True
            self._forker.set_device_variables(message.variables)
        elif isinstance(message, messages.StopTemplates):
            self._forker.table.job_ended(message.job)
        elif isinstance(message, messages.FenceWorker):
            if self._fencing is None:  # The first such message carries the node's lease table.
                self._fencing = LeaseFencing(LeaseTable(descriptors.popleft(), writable=False))
            process, slot = message.process, message.slot
            pids = [pid for pid, child in self._children.items() if child == process]
            for pid in pids:
                self._fencing.add(pid, slot)
            if not pids and self._forker.is_forking:
                self._unfenced[process] = slot

    def _forked(self, request: ForkRequest, pid: int) -> None:
        self._send(messages.Forked(request.process, pid))
        slot = self._unfenced.pop(request.process, None)
        if pid in self._early_exits:
            self._send(messages.ChildExited(pid, self._early_exits.pop(pid)))
            self._descendants_exited(request.process)
        elif pid > 0:
            self._reaper.worker_started(pid, request.process, request.outputs)
            self._evictor.worker_started(pid, request.variables)
            self._children[pid] = request.process
            if slot is not None and self._fencing is not None:
                self._fencing.add(pid, slot)

    def _reap(self) -> None:
        """Reap dead children, and report the workers among them."""
        while (pid := _dead_child()) is not None:
            if pid in self._children:
                self._reaper.worker_died(pid)  # Until it is reaped, its group id cannot be reused.
            _pid, status = os.waitpid(pid, 0)
            self._reaper.reaped(pid)
            self._forker.reaped(pid)
            self._evictor.worker_died(pid)
            if self._children.pop(pid, None) is None:
                self._early_exits[pid] = status  # Most are adopted subprocesses of a task.
                continue
            if self._fencing is not None:
                self._fencing.forget(pid)
            self._send(messages.ChildExited(pid, status))
        if not self._forker.is_forking:
            self._early_exits.clear()
            self._unfenced.clear()

    def _descendants_exited(self, process: bytes) -> None:
        if self._has_devices:
            self._send(messages.DescendantsExited(process))

    def _send(self, message: messages.FromZygote) -> None:
        self._channel.socket.setblocking(True)
        with contextlib.suppress(OSError):  # The next read finds that the node has gone.
            self._channel.send(encode(message))
        self._channel.socket.setblocking(False)


def _dead_child() -> int | None:
    try:
        info = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return None
    return None if info is None else info.si_pid
