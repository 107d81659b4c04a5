"""Tests zray.upgrade(), which moves a running actor to a new class."""

import os
import random
import signal
import threading

import pytest

import zray
from zray.errors import OptionError, UpgradeError

RECOVERY = pytest.mark.parametrize(
    "options",
    [
        {"recovery": "replay"},
        {"recovery": "state"},
        {"recovery": "replay", "isolation": "shared"},
        {},
    ],
    ids=str,
)


def get(refs):
    return zray.get(refs, timeout=60)


@zray.remote
class Euros:
    def __init__(self):
        self.euros = 0

    def add(self):
        self.euros += 1
        return self.euros

    def draw(self):
        return random.random()


class Cents:
    def __setstate__(self, state):
        self.cents = state.get("cents") or 100 * state["euros"]

    def __zray_start__(self):
        self.lock = threading.Lock()

    def add(self):
        with self.lock:
            self.cents += 100
        return self.cents

    def read(self):
        return self.cents


@RECOVERY
def test_state_queued_calls_and_handles_carry_over(node, options):
    account = Euros.options(name="account", **options).remote()
    other_caller = zray.remote(lambda handles: get(handles[0].add.remote()))
    early_handle, before = zray.put([account]), [account.add.remote() for _ in range(3)]
    zray.upgrade(account, Cents)
    assert get([*before, account.add.remote(), account.read.remote()]) == [1, 2, 3, 400, 400]
    assert get(other_caller.remote(early_handle)) == 500
    assert not hasattr(account, "draw")
    assert get(zray.get_actor("account").read.remote()) == 500
    if options:
        zray.kill(account, no_restart=False)
        assert get(account.add.remote()) == 600
    zray.kill(account)


def test_no_call_of_another_caller_is_lost_or_repeated(node):
    account = Euros.options(recovery="replay").remote()
    calls = zray.remote(lambda actor: get([actor.add.remote() for _ in range(2000)])).remote(
        account
    )
    while not get(account.__ray_call__.remote(lambda self: self.euros)):
        pass
    zray.upgrade(account, Cents)
    totals = [each if each == number else each / 100 for number, each in enumerate(get(calls), 1)]
    assert totals == [*range(1, 2001)]


class BadMigration:
    def __setstate__(self, state):
        random.random()
        state.clear()
        raise KeyError("dollars")


class BadStart:
    def __zray_start__(self):
        raise ConnectionError("no database")


@pytest.mark.slow
@RECOVERY
@pytest.mark.parametrize(("cls", "cause"), [(BadMigration, "dollars"), (BadStart, "no database")])
def test_a_failed_upgrade_leaves_the_old_actor_running(node, options, cls, cause):
    account = Euros.options(**options).remote()
    assert get(account.add.remote()) == 1
    with pytest.raises(UpgradeError, match=cause):
        zray.upgrade(account, cls)
    assert get([account.draw.remote(), account.add.remote()])[1] == 2
    if options:
        zray.kill(account, no_restart=False)
        assert get(account.add.remote()) == 3


@pytest.mark.slow
@pytest.mark.parametrize("recovery", ["replay", "state"])
def test_an_upgrade_that_kills_the_worker_fails_and_the_actor_recovers(node, recovery):
    class Crashing:
        def __setstate__(self, _state):
            os.kill(os.getpid(), signal.SIGKILL)

    class Unsavable:
        def __setstate__(self, _state):
            self.lock = threading.Lock()

    account = Euros.options(recovery=recovery).remote()
    assert get(account.add.remote()) == 1
    with pytest.raises(UpgradeError, match="its worker died"):
        zray.upgrade(account, Crashing)
    with pytest.raises(UpgradeError, match="cannot pickle"):
        zray.upgrade(account, Unsavable)
    assert get(account.add.remote()) == 2


def test_the_old_instance_releases_what_its_start_hook_has_acquired(node, tmp_path):
    @zray.remote
    class Open:
        def __zray_start__(self):
            self.file = (tmp_path / "log").open("w")
            self.file.write("flushed on close")

        def __ray_shutdown__(self):
            self.file.close()

    zray.upgrade(actor := Open.remote(), Euros)
    assert (tmp_path / "log").read_text() == "flushed on close"
    assert get(actor.draw.remote()) < 1


def test_what_cannot_be_upgraded_is_refused(node):
    class Async:
        async def add(self):
            pass

    with pytest.raises(UpgradeError, match="async methods"):
        zray.upgrade(Euros.options(recovery="replay").remote(), Async)
    with pytest.raises(OptionError, match="takes a class"):
        zray.upgrade(Euros.remote(), Cents())
    with pytest.raises(OptionError, match="takes an actor handle"):
        zray.upgrade(Euros, Cents)
