"""Samples what a cluster uses, and decides whether a curve is flat."""

import contextlib
import os
from array import array
from statistics import median
from typing import NamedTuple

import psutil

MIB = 1 << 20


class Tolerance(NamedTuple):
    """A curve is flat if it grows by less than the larger of these two."""

    absolute: float
    relative: float


TOLERANCES = {
    "MiB of memory": Tolerance(2.0, 0.03),
    "MiB of disk": Tolerance(4.0, 0.1),
    "files": Tolerance(10, 0.1),
    "descriptors": Tolerance(6, 0.05),
    "threads": Tolerance(3, 0.05),
    "ms": Tolerance(0.1, 0.5),
}


class Samples:
    """The values of one quantity with their times. Tuples would show as growth of the driver."""

    def __init__(self):
        self._times, self._values = array("f"), array("f")

    def add(self, at, value):
        self._times.append(at)
        self._values.append(value)

    def rows(self):
        return [*zip(self._times, self._values, strict=True)]


class Curve(NamedTuple):
    """The samples of one quantity after the warm-up."""

    name: str
    unit: str
    samples: list[float]

    @property
    def ends(self):
        """The medians of the first and of the last third, which smooth sawtooth curves."""
        third = max(1, len(self.samples) // 3)
        return median(self.samples[:third]), median(self.samples[-third:])

    @property
    def is_flat(self):
        (first, last), tolerance = self.ends, TOLERANCES[self.unit]
        return last - first <= max(tolerance.absolute, tolerance.relative * first)

    def __str__(self):
        first, last = self.ends
        verdict = "" if self.is_flat else "  GROWS"
        return f"{self.name:<34}{self.unit:<16}{first:>10.2f}{last:>10.2f}{verdict}"


def _own_memory(process):
    """Return the anonymous memory. Mapped files and the object store have fixed limits."""
    with open(f"/proc/{process.pid}/status") as status:
        line = next(each for each in status if each.startswith("RssAnon:"))
    return int(line.split()[1]) * 1024


def sample_process(name, pid):
    process = psutil.Process(pid)
    yield (name, "MiB of memory"), _own_memory(process) / MIB
    yield (name, "descriptors"), process.num_fds()
    yield (name, "threads"), process.num_threads()


def sample_directory(name, directory):
    nbytes = count = 0
    for folder, folders, files in os.walk(directory, followlinks=True):
        for entry in (*folders, *files):
            with contextlib.suppress(FileNotFoundError):
                nbytes += os.lstat(os.path.join(folder, entry)).st_blocks * 512
                count += 1
    yield (name, "MiB of disk"), nbytes / MIB
    yield (name, "files"), count


def sample_node(name, node):
    yield from sample_process(name, node.pid)
    yield from sample_directory(name, node.directory)
    for child in psutil.Process(node.pid).children():
        with contextlib.suppress(psutil.NoSuchProcess, FileNotFoundError, StopIteration):
            role = "GCS" if "gcs" in child.cmdline() else "zygote"
            yield from [*sample_process(f"{name}: {role}", child.pid)]
