"""Tests that an uncaught exception in a zray thread exits the process."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys, threading
from zray.host.thread_excepthook import install_thread_excepthook

def fail():
    raise OSError("no room")

install_thread_excepthook()
thread = threading.Thread(target=fail, name=sys.argv[1])
thread.start()
thread.join()
print("goes on")
"""


@pytest.mark.parametrize(
    ("name", "status", "out"), [("zray-io", 70, ""), ("of-the-user", 0, "goes on\n")]
)
def test_only_an_exception_in_a_zray_thread_exits_the_process(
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
