"""Applies a runtime_env to this worker: its variables, files, packages and interpreter.

A forked worker cannot load another version of the zygote's modules, and it ignores variables that
are read at start-up. A worker with packages, such variables or a py_executable therefore calls
exec(), which takes 0.3 s. A failed setup never kills the worker: its tasks and actors raise the
error.
"""

import hashlib
import importlib
import json
import mmap
import os
import re
import site
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import dropwhile, takewhile
from typing import Any, NamedTuple, NoReturn

from zray.alias.activation import follow_driver
from zray.errors import RuntimeEnvSetupError, UserError
from zray.host import installation
from zray.host.paths import from_portable
from zray.protocol.ids import CODE_VARIABLE, JOB_VARIABLE, OWNER_VARIABLE
from zray.protocol.runtime_env import (
    ENVIRONMENT_VARIABLE,
    GPU_VARIABLE,
    HOOK,
    IS_REVIVED,
    LOGGING,
    MODULES,
    PRELOAD,
    PRELOAD_OPTIONAL_VARIABLE,
    PRELOAD_PATH,
    PY_EXECUTABLE,
    PY_EXECUTABLE_CWD,
    ScriptModules,
    expand_variables,
    other_python_of,
    parts_of,
    setup_timeout_s,
)

from . import entry_script
from .preload import PreloadedModules, import_module
from .script_copies import ScriptCopies
from .setup_output import tail_of

_INSTALLED = ("site-packages", "dist-packages")
_is_standard_library = re.compile(r"/lib(64)?/python3\.?\d+(\.zip|/lib-dynload)?$").search
_OWN_PATH = tuple(sys.path)
"""The sys.path of this interpreter, before any job has replaced it."""
_READ_AT_START = re.compile(
    r"PYTHON.*|MIMALLOC_.*"  # The interpreter.
    r"|LD_.*|GLIBC_TUNABLES|(TC|JE_)?MALLOC_.*|GCONV_PATH|[A-Z]+SAN_OPTIONS"  # Loader, allocators.
    r"|TZ(DIR)?|LANG(UAGE)?|LC_.*|LOCPATH"  # The C library.
    r"|(G?OMP|KMP|OPENBLAS|GOTO|MKL|BLIS|FLEXIBLAS|NPY|NUMPY|MSGPACK|OPENSSL)_.*"  # Zygote imports.
)
_DIGEST_BYTES = 16
_probed = mmap.mmap(-1, 256 * _DIGEST_BYTES)
"""A direct-mapped cache of the variables that passed the probe, shared by the zygote's children."""


class ExecRequest(NamedTuple):
    """The state that a worker passes to its new interpreter, as JSON."""

    start: Mapping[str, Any]
    """The fields of its WorkerStart."""
    descriptors: list[int]
    """The descriptors that stay open."""
    restore: Mapping[str, tuple[str | None, str | None]]
    """The temporary and the original value of each variable that was changed for the exec()."""
    node_path: list[str] | None
    """The node's sys.path, if the new interpreter adds packages to it."""
    has_interpreter: bool
    """Whether py_executable replaces the node's interpreter."""
    needs_packages: bool
    """Whether the packages of the runtime_env have yet to be installed."""
    deadline: float
    """The monotonic time by which the setup must end."""


class ActiveRuntimeEnv:
    """The runtime_env of this worker: its variables, directories and module path.

    Args:
        directory: the node's directory.
        variables: the environment variables by which the node tells its workers apart.
        setup_error: the reason why the runtime_env could not be set up, or "".
        package_path: the entries of sys.path that its own packages or interpreter have added.
    """

    def __init__(
        self,
        directory: str,
        variables: Mapping[str, str],
        *,
        setup_error: str = "",
        package_path: Sequence[str] = (),
    ) -> None:
        self.variables = dict(variables)
        self.variables.pop(JOB_VARIABLE, None)
        self.variables.pop(CODE_VARIABLE, None)
        self.variables.pop(OWNER_VARIABLE, None)
        self.variables.pop(PRELOAD_OPTIONAL_VARIABLE, None)
        self._setup_error = setup_error
        self._package_path = package_path
        parts = parts_of(self.variables)
        working_dir = parts.get("working_dir")
        self.archives = [*([working_dir] if working_dir else []), *parts.get("py_modules", ())]
        """The names of its archives."""
        self.hook: str | None = parts.get(HOOK)
        """The setup hook, or None if there is none or it has already run."""
        python_path = os.environ.get("PYTHONPATH", "") if "PYTHONPATH" in variables else ""
        self._python_path = [entry for entry in python_path.split(os.pathsep) if entry]
        self._locks: list[int] = []
        self.working_dir: str | None = None
        """The working_dir, or None to use the driver's directory."""
        self._modules: list[str] = []
        self.logging: dict[str, Any] | None = parts.get(LOGGING)
        """The job's logging configuration, if it has one."""
        self.preload: list[str] = parts.get(PRELOAD, [])
        """The modules to import before any of the job's code."""
        self._preload_path: dict[str, Any] = parts.get(PRELOAD_PATH, {"cwd": None, "path": []})
        self.script_modules = ScriptCopies(directory)
        self.script_modules.set_job(self._preload_path.get("script_modules"))
        if MODULES in parts:
            self.script_modules.set_later(ScriptModules(*parts[MODULES]))
        self.preloaded: PreloadedModules | None = None
        """The modules that this worker's template has imported."""
        self.node_modules: Sequence[str] = ()
        """The modules that the node preloads for later workers of this kind."""
        if self.archives:
            from .file_cache import cache_path

            self._modules = [cache_path(directory, name) for name in self.archives]
            self.working_dir = self._modules[0] if working_dir else None
        if self.working_dir:  # The job's details may arrive before the worker has entered it.
            self._python_path = [os.path.join(self.working_dir, each) for each in self._python_path]

    def has_files(self) -> bool:
        """Return whether all archives are unpacked on this node."""
        return all(map(os.path.isdir, self._modules)) and self.script_modules.are_unpacked()

    def fetch_files(self, read: Callable[[str], Iterable[Any]]) -> None:
        """Unpack the archives on this node, and enter the working_dir.

        Args:
            read: returns the parts of an archive, given its name.
        """
        from .file_cache import acquire

        try:
            for name, path in zip(self.archives, self._modules, strict=True):
                self._locks.append(acquire(path, partial(read, name)))
            # An import during the download may have cached that these directories do not exist.
            importlib.invalidate_caches()
            if self.working_dir is not None:
                os.chdir(self.working_dir)
            # A task's subprocesses import from the same directories, wherever they run.
            if not os.environ.get("PYTHONPATH", "").startswith(_join_paths(*self._modules)):
                os.environ["PYTHONPATH"] = _join_paths(*self._modules, os.environ.get("PYTHONPATH"))
        except Exception as error:  # Tasks and actors report it.
            self._setup_error = (
                f"the files of a runtime_env could not be fetched to this node: {error}"
            )

    def enter(self, job: Mapping[str, Any]) -> None:
        """Adopt the working directory and sys.path of a job's driver."""
        directory = None if self.working_dir else job["cwd"] and from_portable(job["cwd"])
        if directory and os.path.isdir(directory):
            os.chdir(directory)
        path = list(map(from_portable, job["path"]))
        sys.path[:] = self.module_path(_in_own_environment(path) if job.get(IS_REVIVED) else path)
        try:
            follow_driver()
        except UserError as error:  # The job's details arrive once, but every task must fail.
            self._setup_error = str(error)
        self.script_modules.set_job(job.get("script_modules"))
        if self.preloaded is not None:
            self.preloaded.drop_stale()

    def mount_modules(self, fetch: Callable[[bytes], bytes]) -> None:
        """Make the script's modules importable after enter(). Raises as ScriptCopies.fetch()."""
        own = [*self._modules, *map(os.path.abspath, self._python_path), *self._package_path]
        if self.script_modules.mount(fetch, own) and self.preloaded is not None:
            self.preloaded.drop_stale()

    def enter_preload_path(self) -> None:
        """Give a template the directory and sys.path of the process that named its modules."""
        if self.archives:
            self.fetch_files(lambda _name: ())
        self.enter(self._preload_path)
        self.mount_modules(lambda _code_id: b"")
        self.check()

    def import_preload(self) -> None:
        """Import the modules of `preload` that no template has imported for this worker."""
        for name in self.preload:
            import_module(name)
        self.preload = []

    def check(self) -> None:
        """Raise RuntimeEnvSetupError if the setup has failed."""
        if self._setup_error:
            raise RuntimeEnvSetupError(self._setup_error, option="runtime_env")

    def call_hook(self, load: Callable[[bytes], Any]) -> None:
        """Run the setup hook once, and raise RuntimeEnvSetupError if that fails.

        Args:
            load: returns a function by the hash of its code.
        """
        hook, self.hook = self.hook, None
        if hook is None:
            return
        try:
            module, _, name = hook.rpartition(".")
            imported = getattr(importlib.import_module(module), name) if module else None
            (imported or load(bytes.fromhex(hook)))()
        except Exception as error:
            reason = f"{type(error).__name__}: {error}"
            self._setup_error = f"the {HOOK} of a runtime_env has failed: {reason}"
            raise RuntimeEnvSetupError(self._setup_error, option="runtime_env") from error

    def module_path(self, job_path: list[str]) -> list[str]:
        """Return this worker's sys.path, given the driver's. Call this in the working directory."""
        # The worker's own packages take precedence over the driver's. Its own interpreter, which
        # brings a standard library, hides the driver's installation.
        has_interpreter = any(map(_is_standard_library, self._package_path))
        installed = [
            entry
            for entry in job_path
            if os.path.basename(entry) in _INSTALLED
            or (has_interpreter and _is_standard_library(entry))
        ]
        at = job_path.index(installed[0]) if installed else len(job_path)
        rest = [entry for entry in job_path[at:] if not has_interpreter or entry not in installed]
        path = [*job_path[:at], *self._package_path, *rest]
        path = [*self._modules, *map(os.path.abspath, self._python_path), *path]
        return path + [entry for entry in sys.path if entry not in path]


def _in_own_environment(stored: list[str]) -> list[str]:
    """Return an earlier driver's sys.path with this interpreter's environment before its own.

    The driver may have had packages that its node never had, so those of the same Python remain.
    """
    program = [*takewhile(lambda entry: not _is_standard_library(entry), stored)]
    own = [*dropwhile(lambda entry: not _is_standard_library(entry), _OWN_PATH)]
    rest = [entry for entry in stored if not _is_standard_library(entry)]
    if other_python_of(stored):
        rest = [entry for entry in rest if os.path.basename(entry) not in _INSTALLED]
    return [*dict.fromkeys([*program, *own, *rest])]


def set_variables(variables: Mapping[str, str]) -> None:
    """Set environment variables, expanding `${NAME}` from the node's environment.

    zray's own pseudo-variables are left out: subprocesses do not need them, and exec() fails if a
    variable is too long.
    """
    for name, text in expand_variables(variables, os.environ).items():
        if name not in (ENVIRONMENT_VARIABLE, GPU_VARIABLE, PRELOAD_OPTIONAL_VARIABLE):
            os.environ[name] = text


def _join_paths(*entries: str | None) -> str:
    return os.pathsep.join(filter(None, entries))


def activate(start: Mapping[str, Any]) -> str:
    """Set this worker's variables, and exec() a new interpreter if its runtime_env needs one.

    Args:
        start: the fields of the worker's WorkerStart, which a new interpreter gets too.

    Returns "" if the fork can continue, or the reason why the runtime_env cannot be set up.
    """
    variables = start["variables"]
    node = dict(os.environ)
    user_base = site.getuserbase()
    set_variables(variables)
    changed = sorted(
        name
        for name in variables
        if _READ_AT_START.fullmatch(name) and os.environ[name] != node.get(name)
    )
    if not changed and ENVIRONMENT_VARIABLE not in variables:
        return ""
    from .pip_environments import are_installed

    parts = parts_of(variables)
    has_interpreter = parts.get(PY_EXECUTABLE, sys.executable) != sys.executable
    has_packages = not has_interpreter and not are_installed(parts)
    if not (changed or has_packages or has_interpreter):
        return ""
    if start.get("exec_error"):
        return f"no worker can start in the new interpreter of a runtime_env: {start['exec_error']}"
    if has_interpreter and installation.is_replaced():
        return f"py_executable can't be used, because {installation.replaced_text()}"
    # The new interpreter must find zray where the node has found it. It restores both variables.
    original = {name: os.environ.get(name) for name in ("PYTHONPATH", "PYTHONUSERBASE")}
    os.environ.setdefault("PYTHONUSERBASE", user_base)
    if "PYTHONPATH" in changed:
        os.environ["PYTHONPATH"] = _join_paths(os.environ["PYTHONPATH"], node.get("PYTHONPATH"))
    request = ExecRequest(
        start,
        descriptors=[start[name] for name in ("started_fd", "template_fd") if start[name] >= 0],
        restore={name: (os.environ.get(name), value) for name, value in original.items()},
        node_path=sys.path if has_packages else None,
        has_interpreter=has_interpreter,
        needs_packages=has_packages or has_interpreter,
        deadline=time.monotonic() + setup_timeout_s(variables),
    )
    if has_interpreter:
        return _error_of(partial(_exec_py_executable, request))
    return _error_of(partial(_exec_python, request, changed))


def activate_packages(request: ExecRequest) -> str:
    """Add the packages that the interpreter of py_executable lacks. Returns as activate()."""
    from .pip_environments import are_installed

    if are_installed(parts_of(request.start["variables"])):
        return ""
    return _error_of(partial(_exec_python, request, []))


def _exec_py_executable(request: ExecRequest) -> NoReturn:
    from .early_files import acquire_early
    from .file_cache import cache_path
    from .py_executable import resolve

    directory, parts = request.start["directory"], parts_of(request.start["variables"])
    cwd = from_portable(parts.get(PY_EXECUTABLE_CWD) or "")
    # The command may name files of the working_dir, or look for a project there.
    if archive := parts.get("working_dir"):
        cwd = cache_path(directory, archive)
        request.descriptors.append(acquire_early(directory, archive, request.deadline))
    if os.path.isdir(cwd):
        os.chdir(cwd)
    command, descriptors = resolve(parts[PY_EXECUTABLE], directory, request.deadline)
    request.descriptors.extend(descriptors)
    _exec(command, request)


def _exec_python(request: ExecRequest, changed: list[str]) -> NoReturn:
    """Execute this interpreter again, or a virtual environment on top of it."""
    from .pip_environments import VirtualEnvironment

    python, variables = sys.executable, request.start["variables"]
    if request.needs_packages:
        environment = VirtualEnvironment(parts_of(variables), request.start["directory"])
        request.descriptors.append(environment.acquire(request.deadline - time.monotonic()))
        python = environment.python
    if changed:
        _probe(python, variables, changed)
    _exec([python, *entry_script.interpreter_options()], request._replace(needs_packages=False))


def _error_of(execute: Callable[[], NoReturn]) -> str:
    try:
        execute()
    except RuntimeEnvSetupError as error:
        return str(error)
    except Exception as error:  # A worker's death at start-up would be blamed on its node.
        return f"a runtime_env can't be set up: {error}"


def _probe(python: str, variables: Mapping[str, str], changed: list[str]) -> None:
    """Raise RuntimeEnvSetupError if no worker can start. After exec() it could not be reported."""
    from .pip_environments import PROBE

    own = sorted(item for item in variables.items() if item[0] not in (JOB_VARIABLE, CODE_VARIABLE))
    digest = hashlib.blake2b(ascii([python, own]).encode(), digest_size=_DIGEST_BYTES).digest()
    slot = slice(digest[0] * _DIGEST_BYTES, (digest[0] + 1) * _DIGEST_BYTES)
    if _probed[slot] == digest:
        return
    done = subprocess.run([python, *installation.run_code(PROBE)], capture_output=True, check=False)
    if done.returncode:
        raise RuntimeEnvSetupError(
            f"no worker can start with the env_vars {', '.join(changed)} of a runtime_env (status"
            f" {done.returncode}). Python says:\n{tail_of(done.stderr.decode(errors='replace'))}",
            option="runtime_env",
        )
    _probed[slot] = digest


def _exec(python: list[str], request: ExecRequest) -> NoReturn:
    directory = request.start["directory"]
    with tempfile.TemporaryFile("w+", dir=directory) as file:
        json.dump(request._asdict(), file)
        file.flush()
        file.seek(0)
        for descriptor in (*request.descriptors, file.fileno()):
            os.set_inheritable(descriptor, True)
        entry = [entry_script.__file__, "zray.actors"]
        if installation.is_replaced():
            entry = installation.run_module("zray.actors")
        command = [*python, *entry, "worker", "--snapshot", installation.snapshot_path()]
        os.execv(command[0], [*command, "--fd", str(file.fileno()), "--dir", directory])
