"""Forks the zygote's workers and templates, as template_table.py decides."""

import contextlib
import errno
import os
import signal
import socket
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import NoReturn

from msgspec import Struct

from zray.net.unix_stream import Channel
from zray.protocol.ids import WORKER_VARIABLE
from zray.protocol.limits import ENVIRONMENT_SETUP_S
from zray.protocol.packing import packb, unpackb
from zray.protocol.runtime_env import preload_of

from ..runtime_env.activation import activate
from . import template as templates
from .bootstrap import WorkerStart, exit_after, prepare, redirect_output, run_worker
from .reaper import lead_group
from .template_table import Fork, ForkRequest, Start, Template, TemplateTable

IGNORED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""Signals sent to a whole group or by name. The node handles them, and the zygote sees its EOF."""
_OOM_SCORE_STEP = 500
"""This step counts as half of all memory, which outweighs the object store that a node maps."""


class _TemplateProcess(Struct):
    pid: int
    """The pid, or 0 once the process has been reaped."""
    channel: Channel
    deadline: float
    """The time by which its imports must end."""
    importing: str
    """The module that it is importing."""
    is_stopping: bool = False


class Forker:
    """The forking side of the zygote.

    Args:
        base: the node's directory and the descriptor that every worker gets.
        node_channel: the zygote's stream to the node, which children close.
        adopts_orphans: whether this process is a subreaper, which templates need.
        on_forked: called with a request and the worker's pid, or a negated errno.
        on_preloaded: called with a job and a warning, or "", when a template's imports end.
    """

    def __init__(
        self,
        base: WorkerStart,
        node_channel: Channel,
        *,
        adopts_orphans: bool,
        on_forked: Callable[[ForkRequest, int], None],
        on_preloaded: Callable[[str, str], None],
    ) -> None:
        self.table = TemplateTable()
        self._base = base
        self._node_channel = node_channel
        self._adopts_orphans = adopts_orphans
        self._on_forked = on_forked
        self._on_preloaded = on_preloaded
        self._processes: dict[Template, _TemplateProcess] = {}
        self._unforked: dict[bytes, ForkRequest] = {}
        """The requests whose output pipes this process still holds."""

    @property
    def is_forking(self) -> bool:
        """Whether a template may have forked a worker whose pid is not known yet."""
        return any(each.forking is not None for each in self._processes)

    def descriptors(self) -> list[int]:
        """Return the descriptors to poll before the next call of run()."""
        return [each.channel.fileno() for each in self._processes.values()]

    def set_device_variables(self, variables: Mapping[str, tuple[str, ...]]) -> None:
        self._base = self._base._replace(device_variables=variables)

    def request(self, request: ForkRequest) -> None:
        self._unforked[request.process] = request
        self.table.request(request, time.monotonic())

    def reaped(self, pid: int) -> None:
        """Forget the pid of a child, because the kernel may now reuse it."""
        for process in self._processes.values():
            if process.pid == pid:
                process.pid = 0

    def run(self) -> float | None:
        """Read the templates' messages and do what is due; return the seconds until more is."""
        self._perform()
        for template, process in list(self._processes.items()):
            if template in self._processes:
                self._read(template, process)
                self._perform()
        due_s = self.table.tick(time.monotonic())
        self._perform()
        is_importing = any(each.state == "importing" for each in self._processes)
        return 1.0 if due_s is None and is_importing else due_s  # This checks the deadlines.

    def _read(self, template: Template, process: _TemplateProcess) -> None:
        received, alive = process.channel.drain()
        alive = alive and process.pid != 0
        for tag, value in map(unpackb, received):
            if tag == templates.NEEDS_FILES:
                process.importing = ""
            elif tag == templates.IMPORTING:
                process.importing = value
            elif tag == templates.USES_VARIABLE:
                self.table.uses_variable(template, value)
            elif tag == templates.READY:
                self.table.ready(template)
                self._on_preloaded(template.job, "")
            elif tag == templates.FORKED:
                assert template.forking is not None
                self._forked(template.forking, value)
                self.table.ready(template)
            else:
                self._give_up(template, value, is_error=tag == templates.FAILED)
        if template.state == "importing":
            self._watch_import(template, process, alive=alive)
        elif process.is_stopping and (template.forking is None or not alive):
            self._fail_fork(template.forking)
            self._close(template)
        elif template.state == "ready" and not alive:
            self._fail_fork(self.table.died(template))
            template.forking = None

    def _watch_import(self, template: Template, process: _TemplateProcess, *, alive: bool) -> None:
        name = process.importing or "its modules"
        if not alive:
            self._give_up(template, f"the process that imported {name} died", is_error=False)
        elif time.monotonic() > process.deadline:
            reason = f"the import of {name} in preload did not end in {ENVIRONMENT_SETUP_S:g} s"
            self._give_up(template, reason, is_error=True)
        elif not process.importing and self.table.release_one(template):
            process.importing = _modules_of(template.variables)  # That worker fetches the files.

    def _give_up(self, template: Template, reason: str, *, is_error: bool) -> None:
        self.table.unusable(template, reason if is_error else "")
        if not is_error:
            reason = f"preload has no effect, because {reason}: each worker imports for itself"
        self._on_preloaded(template.job, reason)

    def _fail_fork(self, request: ForkRequest | None) -> None:
        """Report a fork whose outcome is unknown as failed. The node rejects such a worker."""
        if request is not None:
            self._forked(request, -errno.ECHILD)

    def _forked(self, request: ForkRequest, pid: int) -> None:
        del self._unforked[request.process]
        self._on_forked(request, pid)
        for descriptor in request.outputs:
            os.close(descriptor)

    def _perform(self) -> None:
        while self.table.commands:
            command = self.table.commands.pop(0)
            if isinstance(command, Fork):
                self._fork_worker(command)
            elif isinstance(command, Start):
                self._start(command.template)
            elif command.template in self._processes:
                self._processes[command.template].is_stopping = True
                if command.template.forking is None:
                    self._close(command.template)

    def _close(self, template: Template) -> None:
        process = self._processes.pop(template)
        process.channel.close()
        if process.pid:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

    def _fork_worker(self, command: Fork) -> None:
        request = command.request
        if command.template is not None:
            message = packb([request.process, request.variables, request.region])
            channel = self._processes[command.template].channel
            channel.socket.setblocking(True)
            with contextlib.suppress(OSError):  # The next read finds that the template is dead.
                channel.send(message, request.outputs)
            channel.socket.setblocking(False)
            return
        start = self._base._replace(
            process=request.process.hex(),
            variables=request.variables,
            region=request.region,
            imports=command.imports,
            node_modules=self.table.node_modules(request.variables),
            setup_error=command.error,
            exec_error=request.exec_error,
        )
        try:
            pid = os.fork() or self._become(start, request)
        except OSError as error:
            pid = -(error.errno or errno.EAGAIN)  # A temporary lack of memory or processes.
        self._forked(request, pid)

    def _start(self, template: Template) -> None:
        if not self._adopts_orphans:
            self._give_up(template, "this kernel has no child subreapers", is_error=False)
            return
        try:
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
            with theirs:
                start = self._base._replace(
                    variables=template.variables, template_fd=theirs.fileno()
                )
                if (pid := os.fork()) == 0:
                    ours.close()
                    self._become(start, None)
        except OSError as error:
            self._give_up(template, f"its process could not start ({error})", is_error=False)
            return
        lead_group(pid)
        ours.setblocking(False)
        deadline = time.monotonic() + ENVIRONMENT_SETUP_S
        modules = _modules_of(template.variables)
        self._processes[template] = _TemplateProcess(pid, Channel(ours), deadline, modules)

    def _become(self, start: WorkerStart, request: ForkRequest | None) -> NoReturn:
        """Turn this forked child into a worker, or into a template if there is no request."""
        exit_after(partial(self._run_child, start, request))

    def _run_child(self, start: WorkerStart, request: ForkRequest | None) -> int:
        lead_group()
        _raise_oom_score()
        self._node_channel.close()
        for process in self._processes.values():
            process.channel.close()
        # The node would not see the end of another worker's output while this process held it.
        others = [fd for each in self._unforked.values() if each != request for fd in each.outputs]
        for descriptor in (*self._node_channel.descriptors, *others):
            os.close(descriptor)
        for number in (signal.SIGCHLD, *IGNORED_SIGNALS):
            signal.signal(number, signal.SIG_DFL)
        if request is not None:
            redirect_output(request.outputs)
            os.environ[WORKER_VARIABLE] = start.process
        prepare()
        start = start._replace(setup_error=start.setup_error or activate(start._asdict()))
        return templates.serve(start) if request is None else run_worker(start)


def _raise_oom_score() -> None:
    """Have the kernel's OOM killer prefer this process and its children to the node and the GCS."""
    # Some sandboxes have no such file. The kernel then chooses by size alone.
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "r+b", 0) as file:
        os.pwrite(file.fileno(), b"%d" % min(1000, int(file.read()) + _OOM_SCORE_STEP), 0)


def _modules_of(variables: Mapping[str, str]) -> str:
    return ", ".join(preload_of(variables))
