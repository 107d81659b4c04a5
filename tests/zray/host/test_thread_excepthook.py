"""What becomes of a process when one of its threads dies of an error.

What    Programs of their own: those of zray's threads take their process along.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import sys, threading
from zray.host.thread_excepthook import guard_threads

def fail():
    raise OSError("no room")

guard_threads()
thread = threading.Thread(target=fail, name=sys.argv[1])
thread.start()
thread.join()
print("goes on")
"""


@pytest.mark.parametrize(
    ("name", "status", "out"), [("zray-io", 70, ""), ("of-the-user", 0, "goes on\n")]
)
def test_a_thread_of_zray_takes_its_process_along_and_says_why(
    name: str, status: int, out: str
) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, name],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert (done.returncode, done.stdout) == (status, out)
    assert "OSError: no room" in done.stderr.splitlines()[-1]
