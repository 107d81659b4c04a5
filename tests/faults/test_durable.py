"""Tests durable actors on disks that are slow, full or failing."""

import errno

import pytest

import zray
from tests.cluster.test_durable import Counter, counter, get
from tests.waiting import wait_until
from zray.errors import DurabilityError

pytestmark = pytest.mark.slow

MODES = pytest.mark.parametrize("recovery", ["replay", "state"])


@pytest.fixture
def directory(faults, no_leaks, tmp_path):
    with zray.init(address="local", num_cpus=2):
        yield tmp_path / "state"
        faults.heal()


@MODES
@pytest.mark.parametrize("isolation", ["process", "shared"])
def test_neither_a_reply_nor_a_call_leaves_if_the_sync_fails(
    directory, faults, recovery, isolation
):
    actor, payee = counter(directory, recovery=recovery, isolation=isolation), Counter.remote()
    assert get([actor.add.remote(), payee.add.remote(0)]) == [1, 0]
    with faults.failing("sync", error=errno.EIO, under=directory):
        with pytest.raises(DurabilityError, match=r"could not be synced .*Input/output error"):
            get(actor.pay.remote(payee, 10))
        assert get(payee.add.remote(0)) == 0
    # The failed call was not acknowledged, so it may or may not have happened.
    assert get(counter(directory, recovery=recovery).add.remote()) in (2, -8)


@MODES
def test_a_single_reply_waits_for_the_sync(directory, faults, recovery):
    actor = counter(directory, recovery=recovery)
    assert get(actor.add.remote()) == 1
    faults.fail("sync", delay_s=5.0, under=directory, count=1)
    reply = actor.add.remote()
    wait_until(lambda: faults.seen)
    assert zray.wait([reply], timeout=0.2)[0] == []
    assert get(reply) == 2


def test_pipelined_calls_share_their_syncs(directory, faults):
    actor = counter(directory)
    get(actor.add.remote(0))
    faults.fail("sync", delay_s=0.005, under=directory)
    assert get([actor.add.remote() for _ in range(3000)])[-1] == 3000
    assert 0 < faults.seen < 1000


@MODES
@pytest.mark.parametrize("call", ["room", "sync"])
def test_an_actor_goes_on_when_its_full_disk_has_space(directory, faults, recovery, call):
    actor = counter(directory, recovery=recovery)
    count = get(actor.add.remote())
    with faults.failing(call, error=errno.ENOSPC, under=directory):
        while faults.failed < 3:
            last, count = actor.add.remote(), count + 1
            wait_until(lambda ref=last: zray.wait([ref], timeout=0.1)[0] or faults.failed >= 3, 20)
    assert get(last) == count
