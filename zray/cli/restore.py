"""Restores or recovers GCS tables in a subprocess, because that needs the node's code."""

import json
import os
import subprocess
import sys
from typing import Any

from zray import errors

_TABLES = "cluster-gcs"
"""The tables' subdirectory in a node's directory."""


def run(action: str, directory: str, *arguments: str) -> dict[str, Any]:
    """Run brokers/gcs/restore.py on a node's directory, and return its report.

    Args:
        action: "restore", "look" or "recover".
        arguments: the backup file, for "restore".

    Raises:
        GcsUnavailableError: the tables are in use, or cannot be written.
        GcsError: the action failed for another reason.
    """
    tables = os.path.join(os.path.abspath(directory), _TABLES)
    command = [sys.executable, "-P", "-m", "zray.brokers.gcs.restore", action, tables, *arguments]
    process = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    report: dict[str, Any] = json.loads(process.stdout.splitlines()[-1]) if process.stdout else {}
    if process.returncode:
        text = report.get("error", f"it ended with status {process.returncode}")
        raise (errors.GcsUnavailableError if report.get("is_used") else errors.GcsError)(text)
    return report
