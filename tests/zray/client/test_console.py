"""Tests that a fork waits for the output that another thread writes for the workers."""

import subprocess
import sys

PROGRAM = """
import io, os, threading
from zray.client import console

is_writing, is_forking = threading.Event(), threading.Event()
os.register_at_fork(before=is_forking.set)

class SlowStream(io.StringIO):
    is_flushed = False

    def write(self, text):
        is_writing.set()
        is_forking.wait()

    def flush(self):
        self.is_flushed = True

stream = SlowStream()
threading.Thread(target=console.write, args=(stream, "a worker's line")).start()
is_writing.wait()
if os.fork() == 0:
    with open(1, "w") as out:
        writer = threading.Thread(target=console.write, args=(out, str(stream.is_flushed)))
        writer.start()
        writer.join()
    os._exit(0)
os.wait()
"""


def test_a_forked_child_inherits_no_unfinished_write_and_can_write():
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PROGRAM]
    assert subprocess.run(command, capture_output=True, text=True, timeout=50).stdout == "True"
