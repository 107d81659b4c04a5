"""Reports the imports that take more than a second, so that the driver can suggest `preload`.

A finder notes the start of each outermost import, and the I/O thread looks again a second later.
Wrapping the import instead would add frames to every traceback and warning.
"""

import contextlib
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from zlib import crc32

from zray.protocol.log_lines import SLOW_IMPORT_PREFIX
from zray.protocol.runtime_env import preload_of

from ..process.template_table import sharing_key
from ..runtime_env.preload import peek

_SLOW_S = 1.0


class SlowImports:
    """An entry of sys.meta_path that finds nothing.

    Args:
        check_in: has check() called within a number of seconds.
        variables: the variables of this worker's runtime_env.
        node_modules: the modules that the node already preloads, which need no advice.
    """

    def __init__(
        self,
        check_in: Callable[[float], None],
        variables: Mapping[str, str],
        node_modules: Sequence[str],
    ) -> None:
        self._node_modules = node_modules
        self._variables = variables
        self._check_in = check_in
        self._current = ("", 0.0)
        """The outermost import, and the time from which it is slow."""
        self._reported = ""

    def install(self) -> None:
        sys.meta_path.insert(0, self)
        os.register_at_fork(after_in_child=self._disable)

    def _disable(self) -> None:
        """A forked child has no I/O thread, and must not use the descriptor that wakes it."""
        self._check_in = lambda _seconds: None

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> None:
        name, _slow_at = self._current
        package = fullname.partition(".")[0]
        if package != "zray" and package not in sys.stdlib_module_names and not _is_running(name):
            self._current = fullname, time.monotonic() + _SLOW_S
            self._check_in(_SLOW_S)

    def check(self) -> None:
        """Report the current import if it has become slow (any thread)."""
        name, slow_at = self._current
        if name == self._reported or not _is_running(name):
            return
        if (left_s := slow_at - time.monotonic()) > 0:
            self._check_in(left_s)
            return
        self._reported = name
        if name in (*preload_of(self._variables), *self._node_modules):
            return
        # `preload` helps only workers that could share a template, so the driver compares this.
        template = crc32(sharing_key(self._variables).encode())
        with contextlib.suppress(OSError):  # User code has closed stderr.
            os.write(2, f"{SLOW_IMPORT_PREFIX}{name} {template}\n".encode())


def _is_running(name: str) -> bool:
    """Return whether a module's code is running, by the flag that the import system sets."""
    return bool(getattr(peek(name, "__spec__"), "_initializing", False))
