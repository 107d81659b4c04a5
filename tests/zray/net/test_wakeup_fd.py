"""Tests the wakeup descriptor, including a close that races with other threads."""

import os
import threading

from zray.net.poller import is_readable
from zray.net.wakeup_fd import WakeupFd


def test_a_wakeup_is_readable_from_set_to_clear() -> None:
    wake = WakeupFd()
    assert not is_readable(wake.fileno(), 0.0)
    wake.set()
    wake.set()
    assert is_readable(wake.fileno(), 5.0)
    wake.clear()
    assert not is_readable(wake.fileno(), 0.0)
    wake.close()
    wake.set()
    wake.clear()
    assert wake.fileno() == -1


def test_a_set_that_races_with_close_never_writes_to_a_reused_descriptor(tmp_path) -> None:
    wakes = [WakeupFd() for _ in range(300)]
    failed: list[BaseException] = []
    at = 0

    def set_all() -> None:
        try:
            while at < len(wakes):
                wakes[at].set()
        except IndexError:
            return  # The last one was closed between the check and the indexing.
        except OSError as error:
            failed.append(error)

    setters = [threading.Thread(target=set_all) for _ in range(4)]
    for setter in setters:
        setter.start()
    files = []
    while at < len(wakes):
        wakes[at].close()
        files.append(os.open(tmp_path / str(at), os.O_CREAT | os.O_WRONLY))
        at += 1
    for setter in setters:
        setter.join()
    assert not failed
    assert sum(os.fstat(file).st_size for file in files) == 0
    for file in files:
        os.close(file)
