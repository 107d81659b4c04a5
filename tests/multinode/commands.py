"""Runs zray-node commands and parses their JSON output."""

import json
import subprocess
from typing import Any

from tests.cluster.nodes import COMMAND


def printed(*command: str) -> Any:
    """Run a command that must succeed, and return its JSON output."""
    done = subprocess.run(
        [*COMMAND, *command, "--json"], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)
