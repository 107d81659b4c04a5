"""Tests how a state of one version of a script loads into another.

stored_format_1.pickle has [state, blob, code] for `Shop()` and `Step.PAID` of SCRIPT with RATE = 1,
as release 0.2 has encoded them on Python 3.11. stored_format_2.pickle has the same in format 2.
"""

import os
import pickle
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from tests.zray.serialization.code_table import runtime_with
from zray.errors import SerializationError
from zray.serialization import bindings, blob, script_catalog, sources, stored_code
from zray.serialization.instance_state import StateCodec
from zray.serialization.reducers import dump_by_value

SCRIPT = """
import enum, functools
RATE = 1
class Step(enum.Flag):
    NEW = 1; PAID = 2
def doubled(function): return functools.wraps(function)(lambda: 2 * function())
def tax(): return RATE
@doubled
def toll(): return RATE
def rebate(): return RATE
class Shop:
    def __init__(self): self.step, self.rules = Step.NEW | Step.PAID, [self.price, tax]
    def price(self): return RATE
    @classmethod
    def fee(cls): return toll()
"""
EDITED = SCRIPT.replace("RATE = 1", "RATE = 5")


@pytest.fixture
def start(monkeypatch):
    """Return a function that runs a script as __main__, and returns it with a codec."""
    monkeypatch.setattr(stored_code, "used", {})
    monkeypatch.setattr(stored_code, "provided", {})

    def run(text):
        monkeypatch.setitem(sys.modules, "__main__", main := ModuleType("__main__"))
        monkeypatch.setattr(bindings, "_RUN", os.urandom(8))
        exec(compile(text, "shop.py", "exec"), vars(main))
        script_catalog.attach(main.Shop)
        return main, StateCodec(main.Shop)

    return run


def saved(start, more=lambda _main: []):
    main, codec = start(SCRIPT)
    shop = main.Shop()
    shop.rules += more(main)
    return b"".join(codec.encode(shop).parts)


def prices(shop):
    return [rule() for rule in shop.rules]


def test_only_what_has_a_name_gets_the_new_code(start):
    state = saved(start, lambda old: [old.Shop.fee, old.toll, old.rebate, old.toll.__wrapped__])
    main, codec = start(EDITED.replace("NEW = 1", "NEW = 8"))
    shop = codec.decode(state)
    assert shop.step is main.Step.NEW | main.Step.PAID
    assert prices(shop) == [5, 5, 10, 10, 5, 1]


@pytest.mark.parametrize("name", ["Step", "PAID", "price", "tax"])
def test_a_name_that_is_gone_is_an_error_and_an_alias_helps(start, name):
    state, renamed = saved(start), EDITED.replace(name, "other")
    with pytest.raises(SerializationError, match=f"`{name} = <its new name>`"):
        start(renamed)[1].decode(state)
    aliased = {
        "PAID": renamed.replace("other = 2", "other = 2; PAID = other"),
        "price": f"{renamed}    price = other",
    }.get(name, f"{renamed}{name} = other")
    main, codec = start(aliased)
    shop = codec.decode(state)
    assert (shop.step, prices(shop)) == (main.Shop().step, [5, 5])


@pytest.mark.parametrize("encode", [dump_by_value, lambda step: blob.encode(step).inband])
def test_a_pending_call_has_its_enum_members_by_name(start, encode, monkeypatch):
    functions = runtime_with({}).functions
    monkeypatch.setattr(sources, "_current", lambda: SimpleNamespace(functions=functions))
    message = encode(start(SCRIPT)[0].Step.NEW)
    main, codec = start(SCRIPT.replace("NEW = 1", "DRAFT = 1; NEW = 4"))
    with bindings.using(codec.table):
        assert pickle.loads(message) is main.Step.NEW


GENERIC = """
import typing
Item = typing.TypeVar("Item")
class Box({base}typing.Generic[Item]):
    item: Item
    def rate(self): return RATE
"""


def test_a_stored_argument_of_a_generic_class_loads_in_another_run(start, monkeypatch):
    generic = GENERIC.format(base="")
    message = dump_by_value(start(SCRIPT + generic)[0].Box())
    monkeypatch.setattr("cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID", {})
    main, codec = start(EDITED + generic)
    with bindings.using(codec.table, bindings.STORED):
        assert type(pickle.loads(message)) is main.Box


def test_a_parametrized_pydantic_model_keeps_its_class(start):
    pytest.importorskip("pydantic")
    generic = "import pydantic" + GENERIC.format(base="pydantic.BaseModel, ")
    generic += "Shop.pack = lambda self: Box[Step](item=Step.PAID)"
    old, codec = start(SCRIPT + generic)
    shop = old.Shop()
    shop.box = shop.pack()
    state = b"".join(codec.encode(shop).parts)
    main, codec = start(EDITED + generic)
    box = codec.decode(state).box
    assert (type(box), box.item, box.rate()) == (main.Box[main.Step], main.Step.PAID, 5)


def test_a_migration_gets_the_stored_definitions(start):
    state = saved(start)
    migration = "    def __setstate__(self, old): self.rules = old['rules']"
    assert prices(start(EDITED.replace("tax", "other") + migration)[1].decode(state)) == [5, 1]


def test_an_imported_name_that_is_gone_is_an_error(start, monkeypatch):
    state = saved(start, lambda _old: [prices])
    monkeypatch.delattr(sys.modules[__name__], "prices")
    with pytest.raises(SerializationError, match=f"prices, which module {__name__} does not"):
        start(SCRIPT)[1].decode(state)


def test_a_definition_that_is_too_large_for_the_catalog_is_reported(start, caplog):
    state = saved(start, lambda old: [old.rebate])
    _main, codec = start(EDITED + "TABLE = bytes(1 << 20)\ndef rebate(): return len(TABLE)")
    assert prices(codec.decode(state)) == [5, 5, 1]
    assert "keeps the old code of rebate" in caplog.text


@pytest.mark.parametrize("number", [1, 2])
def test_each_stored_format_is_bound_to_new_code(start, number):
    path = Path(__file__).with_name(f"stored_format_{number}.pickle")
    state, argument, code = pickle.loads(path.read_bytes())
    stored_code.provide(code)
    main, codec = start(EDITED)
    shop = codec.decode(state)
    assert (shop.step, prices(shop)) == (main.Shop().step, [5, 5])
    assert codec.loads(argument) is main.Step.PAID


def test_a_global_that_many_methods_use_is_hashed_once(start):
    methods = "".join(f"    def read_{each}(self): return TABLE\n" for each in range(10))
    start(f"{SCRIPT}\nclass Reader:\n{methods}")
    main, walks = sys.modules["__main__"], []

    class Table(dict):
        def items(self):
            walks.append(self)
            return super().items()

    main.TABLE = Table(price=1)
    code = bindings._code_of(vars(main.Reader))
    assert len(walks) == 1
    assert code["Reader.read_0.TABLE"] == code["Reader.read_9.TABLE"]
