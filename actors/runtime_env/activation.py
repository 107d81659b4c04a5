"""What one worker has around it by its runtime_env: variables, folders, modules, packages.

What    Around knows the variables and where modules lie. A forked worker can't load the zygote's
        modules in another version, and it ignores variables that are read at start-up. A worker
        with packages or such variables therefore calls exec(), which takes 0.3 s.
Never   lets a worker die of what it can't have: its tasks and actors say so.
"""

from __future__ import annotations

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
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

from zray.errors import RuntimeEnvSetupError
from zray.protocol.ids import JOB_VARIABLE, OWNER_VARIABLE
from zray.protocol.runtime_env import (
    ENVIRONMENT_VARIABLE,
    GPU_VARIABLE,
    HOOK,
    LOGGING,
    parts_of,
    setup_s,
)

_REFERENCE = re.compile(r"\$\{(?P<name>\w+)\}")
_INSTALLED = ("site-packages", "dist-packages")
_READ_AT_START = re.compile(
    r"PYTHON.*|MIMALLOC_.*"  # The interpreter.
    r"|LD_.*|GLIBC_TUNABLES|(TC|JE_)?MALLOC_.*|GCONV_PATH|[A-Z]+SAN_OPTIONS"  # Loader, allocators.
    r"|TZ(DIR)?|LANG(UAGE)?|LC_.*|LOCPATH"  # The C library.
    r"|(G?OMP|KMP|OPENBLAS|GOTO|MKL|BLIS|FLEXIBLAS|NPY|NUMPY|MSGPACK|OPENSSL)_.*"  # Zygote imports.
)
_DIGEST_BYTES = 16
_probed = mmap.mmap(-1, 256 * _DIGEST_BYTES)
"""A direct-mapped cache of the variables that passed the probe, shared by the zygote's children."""


class Around:
    """See the module's docstring.

    Args:
        directory: of the node.
        variables: what the node tells its workers apart by.
        refusal: why it has not got its packages; "": it has them.
        package_path: the entries of sys.path that its own packages have added.
    """

    def __init__(
        self,
        directory: str,
        variables: Mapping[str, str],
        *,
        refusal: str = "",
        package_path: Sequence[str] = (),
    ) -> None:
        self.variables = dict(variables)
        self.variables.pop(JOB_VARIABLE, None)
        self.variables.pop(OWNER_VARIABLE, None)
        self._refusal = refusal
        self._package_path = package_path
        parts = parts_of(self.variables)
        folder = parts.get("working_dir")
        self.names = [*([folder] if folder else []), *parts.get("py_modules", ())]
        """Of its files."""
        self.hook: str | None = parts.get(HOOK)
        """What is to be called here before anything runs; None: nothing, or it was."""
        given = os.environ.get("PYTHONPATH", "") if "PYTHONPATH" in variables else ""
        self._python_path = [entry for entry in given.split(os.pathsep) if entry]
        self._held: list[int] = []
        self.folder: str | None = None
        """Where it works; None: where its driver does."""
        self._modules: list[str] = []
        self.logging: dict[str, Any] | None = parts.get(LOGGING)
        """How its job logs; None: it has not said."""
        if self.names:
            from .file_cache import folder_of

            self._modules = [folder_of(directory, name) for name in self.names]
            self.folder = self._modules[0] if folder else None

    def get(self, read: Callable[[str], Iterable[Any]]) -> None:
        """Bring the files here.

        Args:
            read: returns their archive by its name, part by part.
        """
        from .file_cache import hold

        try:
            for name, folder in zip(self.names, self._modules, strict=True):
                self._held.append(hold(folder, partial(read, name)))
            if self.folder is not None:
                os.chdir(self.folder)
            # A child process of a task imports from the same folders, wherever it runs.
            os.environ["PYTHONPATH"] = _joined(*self._modules, os.environ.get("PYTHONPATH"))
        except Exception as error:  # Whatever it is, tasks and actors say so.
            self._refusal = f"the files of a runtime_env did not come to this node: {error}"

    def check(self) -> None:
        """Raise RuntimeEnvSetupError where something is missing."""
        if self._refusal:
            raise RuntimeEnvSetupError(self._refusal, option="runtime_env")

    def call_hook(self, load: Callable[[bytes], Any]) -> None:
        """Call the function that sets this process up.

        Args:
            load: returns a function by the hash of its code.

        Raises RuntimeEnvSetupError where it can't be had, or has failed.
        """
        hook, self.hook = self.hook, None
        if hook is None:
            return
        try:
            module, _, name = hook.rpartition(".")
            found = getattr(importlib.import_module(module), name) if module else None
            (found or load(bytes.fromhex(hook)))()
        except Exception as error:
            reason = f"{type(error).__name__}: {error}"
            self._refusal = f"the {HOOK} of a runtime_env has failed: {reason}"
            raise RuntimeEnvSetupError(self._refusal, option="runtime_env") from error

    def path(self, of_job: list[str]) -> list[str]:
        """Return where modules are looked for, in order. Call this in the working directory.

        Args:
            of_job: where the job's driver does.
        """
        path = list(of_job)
        # Packages of this worker's own come before those that the driver has.
        first = next((each for each in path if os.path.basename(each) in _INSTALLED), None)
        at = len(path) if first is None else path.index(first)
        path[at:at] = self._package_path
        path = [*self._modules, *map(os.path.abspath, self._python_path), *path]
        return path + [entry for entry in sys.path if entry not in path]


def _set_variables(variables: Mapping[str, str]) -> None:
    """Set environment variables; ``${NAME}`` in one is what the node has under that name.

    What is more than a variable is not set: what tasks start has no use for it, and the kernel
    starts nothing where one is long.
    """
    before = dict(os.environ)
    for name, text in variables.items():
        if name not in (ENVIRONMENT_VARIABLE, GPU_VARIABLE):
            os.environ[name] = _REFERENCE.sub(lambda found: before.get(found["name"], ""), text)


def _joined(*entries: str | None) -> str:
    return os.pathsep.join(filter(None, entries))


def enter(directory: str, variables: Mapping[str, str], request: Mapping[str, Any]) -> str:
    """Set this worker's variables, and exec() a new interpreter if they or its packages need one.

    Args:
        directory: of the node.
        variables: of the worker.
        request: what the new interpreter is told.

    Returns "" if the fork can go on, or the reason why the runtime_env can't be set up.
    """
    node = dict(os.environ)
    user_base = site.getuserbase()
    _set_variables(variables)
    changed = sorted(
        name
        for name in variables
        if _READ_AT_START.fullmatch(name) and os.environ[name] != node.get(name)
    )
    if not changed and ENVIRONMENT_VARIABLE not in variables:
        return ""
    from .pip_environments import Environment, are_there

    parts = parts_of(variables)
    has_packages = not are_there(parts)
    if not changed and not has_packages:
        return ""
    # The new interpreter must find zray where the node has found it. It restores both variables.
    restore = {name: os.environ.get(name) for name in ("PYTHONPATH", "PYTHONUSERBASE")}
    os.environ.setdefault("PYTHONUSERBASE", user_base)
    if "PYTHONPATH" in changed:
        os.environ["PYTHONPATH"] = _joined(os.environ["PYTHONPATH"], node.get("PYTHONPATH"))
    python, descriptors = sys.executable, [request["begun"]]
    try:
        if has_packages:
            environment = Environment(parts, directory)
            descriptors.append(environment.hold(setup_s(variables)))
            python = environment.python
        if changed:
            _probe(python, variables, changed)
        told = {**request, "variables": dict(variables), "restore": restore}
        told |= {"descriptors": descriptors, "node_path": sys.path if has_packages else None}
        _exec(python, directory, told)
    except RuntimeEnvSetupError as error:
        return str(error)
    except Exception as error:  # A worker that dies while it starts is no fault of its node.
        return f"a runtime_env can't be set up: {error}"


def _probe(python: str, variables: Mapping[str, str], changed: list[str]) -> None:
    """Raise RuntimeEnvSetupError if no worker can start: after exec() nobody could report it."""
    from .pip_environments import PROBE

    own = sorted(item for item in variables.items() if item[0] != JOB_VARIABLE)
    digest = hashlib.blake2b(ascii([python, own]).encode(), digest_size=_DIGEST_BYTES).digest()
    slot = slice(digest[0] * _DIGEST_BYTES, (digest[0] + 1) * _DIGEST_BYTES)
    if _probed[slot] == digest:
        return
    done = subprocess.run([python, "-P", "-c", PROBE], capture_output=True, check=False)
    if done.returncode:
        raise RuntimeEnvSetupError(
            f"no worker can start with the env_vars {', '.join(changed)} of a runtime_env (status"
            f" {done.returncode}). Python says:\n{done.stderr.decode(errors='replace')[-4000:]}",
            option="runtime_env",
        )
    _probed[slot] = digest


def _exec(python: str, directory: str, request: Mapping[str, Any]) -> NoReturn:
    with tempfile.TemporaryFile("w+", dir=directory) as file:
        json.dump(request, file)
        file.flush()
        file.seek(0)
        for descriptor in (*request["descriptors"], file.fileno()):
            os.set_inheritable(descriptor, True)
        # -P: a module of the current folder must not be taken for one of Python's.
        command = [python, "-P", "-m", "zray.actors", "worker"]
        os.execv(python, [*command, "--fd", str(file.fileno()), "--dir", directory])
