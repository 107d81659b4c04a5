"""A repeated call commits only with the amount that its receiver has, in whatever form it goes."""

import array
import asyncio
import time

import numpy as np
import pytest

import zray
from tests.cluster.test_committed_calls import KINDS, AsyncAccount, after, get, make
from tests.cluster.test_repeated_calls import attempt, die
from zray import errors

__all__ = ["make"]
pytestmark = pytest.mark.slow


@zray.remote(num_cpus=0)
def echo(value):
    return value


@zray.remote(num_cpus=0)
class Echo:
    def echo(self, value):
        return value


@zray.remote(num_cpus=0)
def quote(path, amounts):
    """Return another amount in each run, for equal arguments."""
    return amounts[attempt(path) - 1]


def credit(self, _value):
    self.rows.append("credit")


def check(caller, ledger, call, *, differs):
    if differs:
        with pytest.raises(errors.CallRecoveryError):
            get(call)
    else:
        get(call)
    assert get([caller.read.remote(), ledger.read.remote()]) == [[10] * (not differs), ["credit"]]


def store(self, _ledger):
    self.stored = {10: zray.put(10), 70: zray.put(70)}


class Stamped:
    def __init__(self, amount):
        self.amount = amount

    def __getstate__(self):
        return {"amount": self.amount, "saved_at": time.time()}


FORMS = {
    "stamped": lambda _self, n: [Stamped(n), zray.put(Stamped(0))],
    "frame": lambda _self, n: pytest.importorskip("pandas").DataFrame({"n": [n], "to": "ann"}),
    "array": lambda _self, n: array.array("q", [n]),
    "task": lambda _self, n: echo.remote(n),
    "nested": lambda _self, n: {"n": zray.put([echo.remote(zray.put(n))])},
    "actor": lambda _self, n: Echo.remote().echo.remote(n),
    "stored": lambda self, n: self.stored[n],
}
SECOND = pytest.mark.parametrize("second", [10, 70])


@KINDS
@SECOND
@pytest.mark.parametrize("form", FORMS)
def test_the_amount_counts_in_any_form(make, kind, form, second, tmp_path):
    def pay(self, ledger):
        is_first = attempt(tmp_path / "n") == 1
        amount = self.add(10 if is_first else second)
        zray.get(ledger.run.remote(credit, FORMS[form](self, amount)))
        return is_first and die()

    caller, ledger = make(kind), make("state")
    get(caller.run.remote(store, ledger))
    check(caller, ledger, caller.run.remote(pay, ledger), differs=second != 10)


def reads_before(ref, send):
    amount = zray.get(ref := ref())
    send(ref)
    return amount


def reads_after(ref, send):
    send(ref := ref())
    return zray.get([ref])[0]


def reads_a_dropped_input(ref, send):
    amount = zray.get(ref := ref())
    ref = echo.remote(ref)
    zray.wait([ref])
    send([ref])
    return amount


def reads_a_derived_value(ref, send):
    send(ref := echo.remote(ref()))
    return zray.get(echo.remote(ref))


def only_forwards(ref, send):
    send(ref := ref())
    return 10


@KINDS
@SECOND
@pytest.mark.parametrize(
    "use", [reads_before, reads_after, reads_a_dropped_input, reads_a_derived_value, only_forwards]
)
def test_a_method_that_reads_a_passed_result_needs_the_first(make, kind, use, second, tmp_path):
    def pay(self, ledger):
        def send(value):
            zray.get(ledger.run.remote(credit, value))
            return attempt(tmp_path / "n") == 1 and die()

        self.add(use(lambda: quote.remote(tmp_path / "q", (10, second)), send))

    caller, ledger = make(kind), make("state")
    differs = second != 10 and use is not only_forwards
    check(caller, ledger, caller.run.remote(pay, ledger), differs=differs)


@SECOND
@pytest.mark.parametrize("kind", ["key", "state"])
def test_an_await_of_a_large_result_is_a_read_too(make, kind, second, tmp_path):
    async def pay(self, ledger):
        ref = quote.remote(tmp_path / "q", [np.full(1 << 17, each) for each in (10, second)])
        await ledger.run.remote(credit, ref)
        if attempt(tmp_path / "n") == 1:
            die()
        self.add((await asyncio.gather(ref))[0][0])

    caller, ledger = make(kind, AsyncAccount), make("state")
    check(caller, ledger, caller.run_async.remote(pay, ledger), differs=second != 10)


@KINDS
def test_a_task_may_be_pending_in_one_attempt_and_finished_in_the_other(make, kind, tmp_path):
    def pay(self, ledger):
        is_first, ref = attempt(tmp_path / "n") == 1, after.remote(tmp_path / "go", 10)
        if not is_first:
            zray.wait([ref])
        reply = ledger.run.remote(credit, ref)
        (tmp_path / "go").touch()
        zray.wait([reply])
        self.add(die() if is_first else zray.get(ref))

    caller, ledger = make(kind), make("state")
    check(caller, ledger, caller.run.remote(pay, ledger), differs=False)


@KINDS
def test_references_in_the_state_get_their_own_replies_in_any_order(make, kind, tmp_path):
    def ask(self, ledger):
        order = (10, 70) if (is_first := attempt(tmp_path / "n") == 1) else (70, 10)
        replies = {each: zray.get(ledger.add.remote(self.stored[each])) for each in order}
        return die() if is_first else replies

    caller, ledger = make(kind), make("state")
    get(caller.run.remote(store, ledger))
    assert get(caller.run.remote(ask, ledger)) == {10: 10, 70: 70}


@KINDS
@SECOND
@pytest.mark.parametrize("form", ["array", "task"])
def test_the_items_of_a_journaled_generator_count_alike(make, kind, form, second, tmp_path):
    def amounts(self):
        is_first = attempt(tmp_path / "n") == 1
        yield [FORMS[form](self, 10 if is_first else second)]
        yield die() if is_first else "end"

    caller = make(kind)
    *_, last = caller.run.options(num_returns="streaming").remote(amounts)
    assert get(last) == "end" if second == 10 else "another value" in str(last.exception())


@KINDS
def test_restored_handles_and_models_raise_no_alarm(make, kind, tmp_path):
    def keep(self, *values):
        torch = pytest.importorskip("torch")
        model, itself = torch.nn.Linear(2, 2), zray.get_runtime_context().current_actor
        self.kept = values, model, torch.optim.Adam(model.parameters()), itself, Echo.remote(), Echo

    def pay(self, ledger):
        if is_first := attempt(tmp_path / "n") == 1:
            zray.get(self.kept[0][0]["used"].read.remote())
        zray.get(ledger.run.remote(credit, self.kept))
        self.add(die() if is_first else 10)
        zray.get(self.kept[0][0]["used"].read.remote())

    keys = zray.KeyedActors(AsyncAccount, name="passed", shards=1)
    caller, ledger = make(kind), make("state")
    get(caller.run.remote(keep, keys, keys["a"].add, zray.topic("news"), echo, ledger))
    check(caller, ledger, caller.run.remote(pay, ledger), differs=False)
    keys.close()


@KINDS
def test_another_actor_of_the_same_class_is_another_argument(make, kind, tmp_path):
    def pay(_self, ledger, payees):
        zray.get(ledger.run.remote(credit, payees[attempt(tmp_path / "n") - 1]))
        die()

    caller, ledger = make(kind), make("state")
    call = caller.run.remote(pay, ledger, [Echo.remote(), Echo.remote()])
    assert "other arguments" in str(call.exception())


@KINDS
def test_a_value_that_is_stored_once_per_process_raises_no_alarm(make, kind, tmp_path):
    def pay(self, ledger):
        is_first = attempt(tmp_path / "n") == 1
        zray.get(ledger.run.remote(credit, self.stored[10] if is_first else zray.put(10)))
        self.add(die() if is_first else 10)

    caller, ledger = make(kind), make("state")
    get(caller.run.remote(store, ledger))
    check(caller, ledger, caller.run.remote(pay, ledger), differs=False)
