"""Tests .options(request_id=...) on the methods of keys."""

import asyncio
import threading

import numpy as np
import pytest

import zray
from tests.waiting import wait_until
from zray.errors import (
    ActorDiedError,
    DeadlineExceededError,
    OptionError,
    SerializationError,
    TaskCancelledError,
)


def get(refs):
    return zray.get(refs, timeout=60)


class OverdrawnError(Exception):
    pass


class Receipt:
    def __init__(self, cents):
        self.cents = cents


class Unloadable:
    def __reduce__(self):
        return int, ("no number",)


class Wallet:
    def __init__(self, user):
        self.cents = self.runs = 0

    def deposit(self, cents):
        self.cents += cents
        return self.cents

    def withdraw(self, cents):
        self.runs += 1
        raise OverdrawnError(cents)

    def run(self, function):
        self.runs += 1
        return function(self)

    def keep(self, value):
        self.runs += 1
        return self.runs

    async def hang(self):
        self.runs += 1
        await asyncio.Event().wait()

    def stream(self):
        yield self.cents

    @zray.method(batch_size=4)
    def batch(self, amounts):
        return amounts

    @zray.method(read_only=True)
    def view(self):
        return self.cents, self.runs


@pytest.fixture
def wallets(node):
    made = zray.KeyedActors(Wallet, name="wallets", shards=1)
    yield made
    made.close()


def call(method, request_id, *args, **options):
    return get(method.options(request_id=request_id, **options).remote(*args))


def test_a_repeat_gets_the_first_outcome_through_a_crash(wallets):
    ann = wallets["ann"]
    ids = ["r1", "r2", "r1", "r1"]
    refs = [ann.deposit.options(request_id=each).remote(500) for each in ids]
    assert get(refs) == [500, 1000, 500, 500]
    for _ in range(2):
        with pytest.raises(OverdrawnError, match="7"):
            call(ann.withdraw, "w", 7)
        assert call(ann.deposit, "r1", 500) == 500
        zray.kill(wallets, no_restart=False)
    assert call(wallets["bob"].deposit, "r2", 1) == 1
    assert get(ann.view.remote()) == (1000, 1)


def test_another_method_or_other_arguments_raise_and_do_not_run(wallets):
    ann = wallets["ann"]
    call(ann.deposit, "r1", 500)
    with pytest.raises(OptionError, match=r"'r1' of Wallet\('ann'\) had other arguments"):
        call(ann.deposit, "r1", 700)
    with pytest.raises(OptionError, match="has called deposit"):
        call(ann.withdraw, "r1", 500)
    assert call(ann.deposit, "r1", zray.put(500)) == 500
    assert get(ann.view.remote()) == (500, 0)


def test_a_repeat_with_another_reference_or_handle_raises(wallets):
    ann, receipt = wallets["ann"], zray.remote(num_cpus=0)(Receipt)
    makers = [
        lambda: zray.put(object()),
        lambda: zray.remote(lambda: 1).remote(),
        lambda: receipt.remote(1),
        lambda: receipt.remote(1).__ray_ready__,
    ]
    repeat = zray.remote(lambda name, box: call(ann.keep, name, box))
    firsts = {f"r{at}": [make()] for at, make in enumerate(makers)}
    for _ in range(2):
        for runs, (make, (name, box)) in enumerate(zip(makers, firsts.items(), strict=True), 1):
            assert call(ann.keep, name, box) == get(repeat.remote(name, box)) == runs
            with pytest.raises(OptionError, match=r"other arguments.*the same nested ObjectRefs"):
                call(ann.keep, name, [make()])
        zray.kill(wallets, no_restart=False)


def test_further_options_keep_the_id(wallets):
    deposit = wallets["ann"].deposit.options(request_id="r1").options(timeout=30)
    retry = zray.remote(lambda method: get(method.remote(5)))
    assert get([deposit.remote(5), retry.remote(deposit)]) == [5, 5]
    assert get(deposit.options(after=0.01).remote(5)) == 5
    assert get(deposit.options(request_id=None).remote(5)) == 10


def test_a_repeat_does_not_bring_a_deleted_key_back(wallets):
    call(wallets["ann"].deposit, "r1", 500)
    wallets.delete("ann")
    assert call(wallets["ann"].deposit, "r1", 500) == 500
    assert wallets.keys() == []


def test_a_stored_error_causes_no_retry(wallets):
    withdraw = wallets["ann"].withdraw
    for retries in (2, -1):
        with pytest.raises(OverdrawnError):
            call(withdraw, "w", 7, retry_exceptions=True, max_task_retries=retries)
    assert get(wallets["ann"].view.remote()) == (0, 3)


def test_a_call_that_was_cut_short_does_not_run_again(wallets):
    ann = wallets["ann"]
    get(ann.deposit.remote(0))
    with pytest.raises(DeadlineExceededError):
        call(ann.hang, "h", timeout=1)
    with pytest.raises(TaskCancelledError, match="changes up to then stand"):
        call(ann.hang, "h")
    for _ in range(2):
        with pytest.raises(ActorDiedError):
            call(ann.run, "e", lambda self: zray.actor.exit_actor())
    assert get(ann.view.remote()) == (0, 2)


def test_an_undone_call_leaves_its_id_free(wallets):
    with pytest.raises(SerializationError, match="keeps its earlier state"):
        call(wallets["ann"].run, "r", lambda self: setattr(self, "lock", threading.Lock()))
    assert call(wallets["ann"].deposit, "r", 5) == 5


def test_outcomes_of_any_kind_are_stored(wallets):
    ann = wallets["ann"]
    for _ in range(2):
        assert call(ann.run, "a", lambda self: np.full(500_000, self.runs)).sum() == 500_000
        assert call(ann.run, "b", lambda self: Receipt(self.runs)).cents == 2
        assert get(call(ann.run, "c", lambda self: [zray.put([self.runs] * 10**5)]))[0][-1] == 3
        assert call(ann.run, "d", lambda self: (self.runs, "x"), num_returns=2) == [4, "x"]
        with pytest.raises(SerializationError, match="lock"):
            call(ann.run, "e", lambda self: threading.Lock())
        zray.kill(wallets, no_restart=False)
    ann.run.options(request_id="f", num_returns=0).remote(unloadable := lambda _: Unloadable())
    with pytest.raises(SerializationError, match="has run, and does not run again"):
        call(ann.run, "f", unloadable)
    assert get(ann.view.remote()) == (0, 6)


def test_ids_end_after_their_time_which_an_upgrade_keeps(node):
    wallets = zray.KeyedActors(Wallet, name="brief", shards=1, request_ttl=0.5)
    zray.upgrade(zray.get_actor("brief"), Wallet)
    deposit = wallets["ann"].deposit
    assert wait_until(lambda: call(deposit, "r1", 5) == 10, interval_s=0.05)
    zray.kill(wallets, no_restart=False)
    assert wait_until(lambda: call(deposit, "r1", 5) == 15, interval_s=0.05)
    wallets.close()


def test_what_is_not_supported_is_refused_by_name(wallets):
    ann = wallets["ann"]
    plain = zray.remote(num_cpus=0)(Receipt).remote(1)
    refusals = {
        "only the keys of KeyedActors": lambda: call(plain.__ray_ready__, "r"),
        "streams its results": lambda: call(ann.stream, "r"),
        "yields its results": lambda: call(ann.stream, "r", num_returns=1),
        "has batch_size": lambda: call(ann.batch, "r", 1),
        "has read_only=True": lambda: call(ann.view, "r"),
        "contradicts every": lambda: call(ann.deposit, "r", 1, every=1),
        "not empty": lambda: call(ann.deposit, "", 1),
        "an option of one call": lambda: zray.method(request_id="r"),
        "a subscription takes no": lambda: zray.topic("t").subscribe(
            ann.__ray_call__.options(request_id="r")
        ),
        "more than 0": lambda: zray.KeyedActors(Wallet, name="other", request_ttl=0),
    }
    for text, attempt in refusals.items():
        with pytest.raises(OptionError, match=text):
            attempt()
    assert wallets.keys() == []
