"""Only the thread of a shard parks its turns, whenever another thread begins to wait."""

import sys
import threading

import pytest

import zray
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("node")]


def test_a_thread_begins_its_wait_just_as_a_turn_ends(tmp_path):
    ended, resumed, result = tmp_path / "ended", tmp_path / "resumed", tmp_path / "result"

    @zray.remote(num_cpus=0)
    def answer():
        wait_until(resumed.exists)
        return "the answer"

    def fetch(has_seen_turn):
        def preempt(frame, _event, _argument):
            if frame.f_code.co_name == "_may_park_here":
                has_seen_turn.set()
                wait_until(ended.exists)
                resumed.touch()

        sys.settrace(preempt)
        try:
            result.write_text(zray.get(answer.remote(), timeout=30))
        except Exception as error:
            result.write_text(repr(error))

    class Fetcher:
        def __init__(self, key):
            pass

        def start(self):
            has_seen_turn = threading.Event()
            threading.Thread(target=fetch, args=[has_seen_turn]).start()
            return has_seen_turn.wait(30)

    keys = zray.KeyedActors(Fetcher, name=tmp_path.name, shards=1, num_cpus=0, interleave=True)
    assert zray.get(keys["a"].start.remote(), timeout=60)
    ended.touch()
    assert wait_until(lambda: result.exists() and result.read_text()) == "the answer"
