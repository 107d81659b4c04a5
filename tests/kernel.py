"""The kernel version, for tests that need a recent Linux feature."""

import os

KERNEL = tuple(int(part) for part in os.uname().release.split("-")[0].split(".")[:2])
EXPOSES_EXIT_STATUS = KERNEL >= (6, 15)
"""Whether a process other than the parent can read an exit status."""
