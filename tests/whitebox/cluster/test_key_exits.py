"""A shard's worker may exit in the middle of any turn."""

import contextlib

from tests.cluster.test_key_turns import Account, attempt, get, make, me
from tests.waiting import wait_until
from zray import errors

__all__ = ["make"]


def test_a_timer_fires_once_although_its_worker_exits_during_its_turn(make, tmp_path):
    class Exits(Account):
        def __zray_start__(self):
            if self.key == "a" and attempt(tmp_path / "n") == 2:
                me()._runtime.hooks.worker.context.exiting = "the program has ended"

    def remind(_self, log):
        log.add.options(after=1).remote("due")

    keys = make(Exits)
    get(keys["a"].run.remote(remind, keys["log"]))
    keys.close()
    with contextlib.suppress(errors.ActorDiedError):
        keys = make(Exits)
        wait_until(lambda: (tmp_path / "n").stat().st_size > 1)
        keys.close()
    keys = make(Exits)
    assert wait_until(lambda: get(keys["log"].read.remote())) == ["due"]
