"""Reads the commit, the changed files and the checksum of the tree in the working directory."""

import hashlib
import os
import subprocess
import sys
from pathlib import Path

from scripts.lib.runner.process import RunnerError

RECENT_HOURS = 12
"""A fresh clone does not know which commits CI has seen, so the recent ones count as changes."""


def _git(*words: str) -> str:
    try:
        return os.fsdecode(subprocess.check_output(["git", *words]))
    except (OSError, subprocess.CalledProcessError) as error:
        raise RunnerError(f"git cannot describe this checkout: {error}") from None


def _paths(command: str, *words: str) -> list[str]:
    return [path for path in _git(command, "-z", *words).split("\0") if path]


def commit() -> str:
    return _git("rev-parse", "HEAD").strip()


def changed_files(base: str | None) -> list[str]:
    """Return the uncommitted files, then those of the commits after `base`, the newest first."""
    newest = int(_git("log", "-1", "--format=%ct"))
    commits = f"{base}..HEAD" if base else f"--max-age={newest - RECENT_HOURS * 3600}"
    files = _paths("ls-files", "--others", "--exclude-standard")
    files += _paths("diff", "--name-only", "HEAD")
    # A merge counts with all that it brings, however old the merged commits are.
    files += _paths("log", "--first-parent", "-m", "--format=", "--name-only", commits, "--")
    return list(dict.fromkeys(files))


def checksum() -> str:
    """Return a checksum of Python's version and of the files that git does not ignore."""
    digest = hashlib.sha256(sys.version.encode())
    for name in sorted(_paths("ls-files", "--cached", "--others", "--exclude-standard")):
        if os.path.isfile(name):
            digest.update(os.fsencode(name) + hashlib.sha256(Path(name).read_bytes()).digest())
    return digest.hexdigest()
