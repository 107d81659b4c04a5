"""The tables that a new cluster begins with, made by the process that opens such tables.

What    do() runs brokers/gcs/restore.py, which prints what it has found.
Never   opens the tables itself: that takes the code of a node.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any

from zray import errors

_TABLES = "cluster-gcs"
"""Where they are in the directory of a node."""


def do(what: str, directory: str, *more: str) -> dict[str, Any]:
    """Restore, look or recover; returns what is said of it.

    Args:
        what: see above.
        directory: of a node.
        more: the file of the backup.

    Raises:
        GcsUnavailableError: a process uses the tables, or the disk does not take them.
        GcsError: it is refused for another reason.
    """
    tables = os.path.join(os.path.abspath(directory), _TABLES)
    command = [sys.executable, "-P", "-m", "zray.brokers.gcs.restore", what, tables, *more]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    said: dict[str, Any] = json.loads(done.stdout.splitlines()[-1]) if done.stdout else {}
    if done.returncode:
        text = said.get("error", f"it ended with status {done.returncode}")
        raise (errors.GcsUnavailableError if said.get("is_used") else errors.GcsError)(text)
    return said
