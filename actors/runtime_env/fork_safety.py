"""Checks whether a process can still fork after an import, and reseeds generators after a fork."""

import contextlib
import fcntl
import gc
import os
import random
import secrets
import signal
import stat
import sys
import warnings
from collections.abc import Callable, Generator, Iterable
from functools import partial
from pathlib import Path
from typing import Any

from zray.host.stdlib_patches import patch

_FORK_SAFE_THREADS = ("jemalloc_bg_thd",)
"""pyarrow's allocator starts this thread, and has fork handlers for it."""
_HARMLESS_SCANNERS = ("tqdm", "ctypes", "platform", "uuid")
"""These packages scan the environment only for their own prefix, or to pass it to a system tool.
torch imports tqdm."""


def open_descriptors() -> dict[int, str]:
    """Return the targets of this process's descriptors."""
    targets = {}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # The listing's own descriptor is closed.
            targets[int(name)] = os.readlink(f"/proc/self/fd/{name}")
    return targets


def find_hazard(descriptors_before: dict[int, str]) -> str:
    """Return what this process has done that forks cannot share, or "" if it is nothing."""
    torch: Any = sys.modules.get("torch")
    opened = {
        descriptor: target
        for descriptor, target in open_descriptors().items()
        if descriptors_before.get(descriptor) != target
    }
    if "/dev/nvidia-uvm" in opened.values() or (
        hasattr(torch, "cuda") and torch.cuda.is_initialized()
    ):
        return "initialises CUDA"
    if "/dev/kfd" in opened.values():
        return "initialises ROCm"
    if _has_threads():
        _run_fork_handlers()  # OpenBLAS ends its threads in one, and restarts them on demand.
        if _has_threads():
            return "starts threads"
    for descriptor, target in opened.items():
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISSOCK(mode):
            return "opens a socket"
        # Forks share a file's offset, so each would read a part of it. Appending is safe.
        if stat.S_ISREG(mode) and not fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND:
            return f"leaves {target} open"
    return ""


@contextlib.contextmanager
def watching_variables(names: Iterable[str], on_use: Callable[[str], None]) -> Generator[None]:
    """Report the first time that Python code in this block reads or writes each of these variables.

    os.environ encodes the key of each access, and decodes keys only when code iterates over it. An
    iteration, as for a copy, uses all variables, because it also shows which ones are unset.
    """
    unused = set(names)

    def use(used: set[str]) -> None:
        if unused.isdisjoint(used) or _calling_package() in _HARMLESS_SCANNERS:
            return
        for name in sorted(unused & used):
            unused.discard(name)
            on_use(name)

    def encode(original: Callable[[Any], Any], key: Any) -> Any:
        encoded = original(key)
        use({os.fsdecode(encoded)})
        return encoded

    def decode(original: Callable[[Any], Any], key: Any) -> Any:
        use(unused)
        return original(key)

    with contextlib.ExitStack() as restore:
        for mapping in ("environ", "environb"):
            for attribute, hook in (("encodekey", encode), ("decodekey", decode)):
                original = getattr(getattr(os, mapping), attribute)
                restore.callback(patch, f"os.{mapping}.{attribute}", original)
                patch(f"os.{mapping}.{attribute}", partial(hook, original))
        yield


def _calling_package() -> str:
    """Return the top-level package of the code that is accessing os.environ."""
    frame, own = sys._getframe(), (__name__, "os", "collections.abc")
    while frame.f_globals.get("__name__") in own and frame.f_back is not None:
        frame = frame.f_back
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _has_threads() -> bool:
    for thread in Path("/proc/self/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # It has just ended.
            name = (thread / "comm").read_text(errors="replace").strip()
            if int(thread.name) != os.getpid() and name not in _FORK_SAFE_THREADS:
                return True
    return False


def _run_fork_handlers() -> None:
    """Fork a child that is killed at once, because it might deadlock."""
    with contextlib.suppress(OSError), warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns of the threads.
        pid = os.fork()
        os.kill(pid or os.getpid(), signal.SIGKILL)
        os.waitpid(pid, 0)


class Generators:
    """The random generators that all forks would otherwise share.

    These are the global ones of numpy and torch, and those that a module creates without a seed.
    Python itself reseeds the global generator of `random`.
    """

    def __init__(self) -> None:
        self._python: list[random.Random] = []
        self._numpy: list[Any] = []

    @contextlib.contextmanager
    def recording(self) -> Generator[None]:
        """Record the generators that take their seed from the operating system in this block."""
        from numpy.random import BitGenerator

        seed, entropies = random.Random.seed, list[int]()
        unseeded: dict[int, random.Random] = {}

        def record_seed(generator: random.Random, a: Any = None, version: int = 2) -> None:
            unseeded.pop(id(generator), None)
            if a is None:
                unseeded[id(generator)] = generator
            seed(generator, a, version)

        def record_entropy(bits: int) -> int:
            entropies.append(secrets.randbits(bits))
            return entropies[-1]

        patch("random.Random.seed", record_seed)
        patch("numpy.random.bit_generator.randbits", record_entropy)
        try:
            yield
        finally:
            patch("random.Random.seed", seed)
            patch("numpy.random.bit_generator.randbits", secrets.randbits)
        self._python = list(unseeded.values())
        # isinstance() would read __class__, which makes a lazy proxy load its target.
        for each in gc.get_objects() if entropies else ():
            if issubclass(type(each), BitGenerator):
                entropy = getattr(each.seed_seq, "entropy", None)
                if type(entropy) is int and entropy in entropies:
                    self._numpy.append(each)

    def reseed(self) -> None:
        """Give every generator a seed of its own. Call this in the fork."""
        for generator in self._python:
            generator.seed()
        for bits in self._numpy:
            bits.__init__()  # This also replaces the sequence from which spawn() derives seeds.
        sys.modules["numpy"].random.seed()
        if "torch" in sys.modules:
            sys.modules["torch"].seed()
