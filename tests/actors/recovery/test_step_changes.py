"""Tests that the watch of a step sees each change of a saved value, and takes no read for one."""

import array
import io
import random
import threading
from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from functools import cached_property, partial
from types import SimpleNamespace

import httpx
import numpy as np
import pandas as pd
import pydantic
import pytest

from zray.actors.recovery import step_changes
from zray.actors.recovery.step_changes import ChangeWatch
from zray.actors.recovery.step_values import code_of, inputs_of
from zray.serialization.content_hash import ContentHasher
from zray.stored_collections import StoredDict

pytestmark = pytest.mark.introspection


class Actor:
    def __init__(self, **attributes):
        vars(self).update(attributes)


@dataclass
class Job:
    item: str = field(default="a", compare=False)


class Invoice(pydantic.BaseModel):
    is_sent: bool = False


class Label(str):
    pass


class Account:
    """Takes its lock out of its own attributes when it is pickled."""

    def __init__(self):
        self.cents, self.lock = 0, threading.Lock()

    def __getstate__(self):
        del self.__dict__["lock"]
        return self.__dict__

    @cached_property
    def label(self):
        return "account"

    def deposit(self):
        with self.lock:
            self.cents += 1


def frame():
    return pd.DataFrame({"sent": [False, False], "name": ["a", "b"], "tags": [[], []]})


def mark(table):
    table.loc[0, "sent"] = True


CHANGES = {
    "frame": (frame, mark),
    "cell": (frame, lambda each: each["tags"][0].append(1)),
    "series": (lambda: pd.Series([1, 2]), lambda each: each.__setitem__(1, 5)),
    "records": (lambda: np.zeros(2, [("a", "i4")]), lambda each: each["a"].fill(1)),
    "masked": (lambda: np.ma.zeros(2), lambda each: each.__setitem__(0, np.ma.masked)),
    "array": (lambda: array.array("i", [1]), lambda each: each.append(2)),
    "counter": (Counter, lambda each: each.update("a")),
    "ordered": (lambda: OrderedDict(a=1, b=2), lambda each: each.move_to_end("a")),
    "order": (lambda: {"a": 1, "b": 1}, lambda each: each.update(a=each.pop("a"))),
    "uncompared field": (Job, lambda each: setattr(each, "item", "b")),
    "undeclared field": (Job, lambda each: setattr(each, "note", "b")),
    "model": (Invoice, lambda each: setattr(each, "is_sent", True)),
    "text": (Label, lambda each: setattr(each, "note", "b")),
    "frozendict": (lambda: frozendict(a=frame()), lambda each: mark(each["a"])),
    "stored": (lambda: StoredDict(a=frame()), lambda each: mark(each["a"])),
}
OBJECT_CHANGES = {
    "file": (io.StringIO, lambda each: each.write("a")),
    "generator": (np.random.default_rng, lambda each: each.random()),
    "__getstate__": (Account, Account.deposit),
}


def change_after(actor, call, transient=(), **options):
    watch = ChangeWatch(actor, transient, call, **options or {"is_deep": True})
    call()
    return watch.changed()


@pytest.mark.parametrize("name", CHANGES | OBJECT_CHANGES)
def test_a_change_of_a_named_attribute_is_seen(name):
    make, change = (CHANGES | OBJECT_CHANGES)[name]
    actor = Actor(held=[*range(500), make()])
    assert not change_after(actor, lambda: actor.held[-1])
    assert change_after(actor, lambda: change(actor.held[-1])) == "self.held"


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_of_an_argument_is_seen(name):
    make, change = CHANGES[name]
    assert not change_after(Actor(), partial(id, value := make()))
    assert change_after(Actor(), partial(change, value)) == "an argument"


@pytest.mark.parametrize("name", OBJECT_CHANGES)
@pytest.mark.parametrize("count", [1, 2000])
def test_a_change_of_an_input_without_equality_is_seen(name, count):
    make, change = OBJECT_CHANGES[name]
    values = [make() for _ in range(count)]
    for call in (partial(change, values[-1]), partial(lambda each: change(each[-1]), values)):
        assert change_after(Actor(), call) == "an argument"
        assert change_after(Actor(held=StoredDict(a=values)), call) == "an object of the state"


class Mailbox:
    def __init__(self, connection=None):
        self.sent, self.connection = 0, connection

    def send(self):
        self.sent += 1


SHARED = [Mailbox()]


@pytest.mark.parametrize("size", [1, step_changes._SMALL_BYTES])
def test_a_step_may_change_only_a_client(size):
    local, own = Mailbox(bytearray(8 * size)), Mailbox(np.zeros(size))
    actor, send = Actor(pool=[own]), Mailbox.send
    assert not change_after(actor, partial(id, local))
    assert change_after(actor, partial(send, local)) == "an argument"
    assert change_after(actor, lambda: local.send()) == "an argument"
    assert not change_after(actor, partial(local.send))
    assert not change_after(actor, partial(lambda method: method(), local.send))
    assert not change_after(actor, partial(send, own), {"pool"})
    assert not change_after(actor, partial(send, SHARED[0]))
    with httpx.Client() as session:
        for connection in (threading.Lock(), session):
            assert not change_after(actor, partial(send, Mailbox([np.zeros(size), connection])))


def test_a_new_order_of_objects_without_equality_is_seen():
    accounts = [Account(), Account()]
    accounts[0].deposit()
    assert change_after(Actor(), partial(list.reverse, accounts)) == "an argument"


def test_a_change_of_an_attribute_that_the_code_does_not_name_is_seen():
    actor, name = Actor(invoices=frame()), "invoices"
    assert change_after(actor, lambda: mark(getattr(actor, name))) == "self.invoices"

    class Mailer:
        def send(self):
            mark(self.owner.invoices)

    actor = Actor(invoices=frame(), mailer=Mailer())
    actor.mailer.owner = actor
    assert change_after(actor, lambda: actor.mailer.send()) == "self.invoices"


def test_a_generator_is_watched_inside_small_frames_after_its_first_item():
    actor, options = Actor(invoices=frame()), {"is_deep": False, "has_inputs": True}
    assert not change_after(actor, lambda: actor.invoices.sum, **options)
    assert change_after(actor, lambda: mark(actor.invoices), **options) == "self.invoices"
    assert change_after(Actor(), partial(mark, frame()), **options) == "an argument"


def test_reads_are_no_changes():
    table = pd.DataFrame({"a": [1.0, 2.0]}, index=["x", "y"])
    for name in "bcd":
        table[name] = 3.0
    with httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(200))) as client:
        actor = Actor(table=table, account=Account(), client=client)

        def read():
            actor.table.loc["x"], actor.table.to_numpy(), actor.table.describe()
            actor.client.get("http://provider.test")
            return actor.account.label

        assert not change_after(actor, read)


@pytest.mark.slow
def test_the_models_of_libraries_are_watched():
    torch, linear = pytest.importorskip("torch"), pytest.importorskip("sklearn.linear_model")
    actor = Actor(net=torch.nn.Linear(2, 1), model=linear.LinearRegression())
    assert not change_after(actor, lambda: actor.net(torch.ones(2)))
    assert change_after(actor, lambda: actor.net(torch.ones(2)).backward()) == "self.net"
    assert change_after(actor, partial(actor.model.fit, [[0], [1]], [0, 1]))
    assert not change_after(actor, lambda: actor.model.predict([[2]]))

    class Own:
        def fit(self, rows, _labels):
            self.weights = np.array(rows)

        def predict(self, rows):
            return self.weights @ rows

    for model in (linear.LinearRegression(), Own()):
        assert change_after(Actor(), partial(model.fit, [[0], [1]], [0, 1])) == "an argument"
        assert not change_after(Actor(), partial(model.predict, [[2]]))
    for generator in (random.Random(), np.random.default_rng(), np.random.RandomState()):
        assert not change_after(Actor(), generator.random)
    local = torch.nn.Linear(1000, 1000)
    assert not change_after(Actor(), lambda: local(torch.ones(1000)))
    assert change_after(Actor(), lambda: local.weight.data.add_(1)) == "an argument"
    local(torch.ones(1000)).sum().backward()
    assert change_after(Actor(), torch.optim.SGD(local.parameters()).step) == "an argument"


def test_an_object_keeps_the_lock_that_its_reducer_removes():
    call = partial(Account.deposit, account := Account())
    ContentHasher(None, restores=True).hash([*inputs_of(call), code_of(call)])
    assert change_after(Actor(account=account), call)
    assert account.cents == 1


def test_a_large_client_outside_the_state_is_not_hashed(monkeypatch):
    class Model:
        def __init__(self):
            self.weights = np.zeros(step_changes._SMALL_BYTES)

        def __getstate__(self):
            hashed.append(self)

        def predict(self):
            pass

    hashed, model = [], Model()
    assert not change_after(Actor(parts=SimpleNamespace(a=model)), model.predict, {"parts"})
    assert not hashed
