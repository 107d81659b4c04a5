"""Tests journaled actors whose modules change on disk while they run."""

import importlib
import os

import pytest

import zray
from tests.cluster.test_recovery_exact import crash, get

pytestmark = pytest.mark.usefixtures("own_nodes")

TILL = """
import {pricing}

class Till:
    def __init__(self, rule): self.total, self.rule = 0, rule
    def sell(self): self.total += {pricing}.price() + self.rule.tax()  {comment}
    def read(self): return self.total
"""


@pytest.fixture
def importable(no_leaks, tmp_path, monkeypatch):
    """Start a node whose workers import from the test's directory."""
    monkeypatch.syspath_prepend(tmp_path)
    with zray.init(address="local", num_cpus=1):
        yield


@pytest.mark.parametrize("change", ["comment", "function", "class in the state"])
def test_calls_are_not_replayed_by_changed_code(importable, tmp_path, change):
    names = {kind: f"{kind}_{os.urandom(4).hex()}" for kind in ("till", "pricing", "rules")}

    def deploy(comment="", price=1, tax=0):
        sources = {
            "till": TILL.format(pricing=names["pricing"], comment=comment),
            "pricing": f"def price(): return {price}",
            "rules": f"class Rule:\n    def tax(self): return {tax}",
        }
        for kind, text in sources.items():
            (tmp_path / f"{names[kind]}.py").write_text(text)

    deploy()
    cls, rule = __import__(names["till"]).Till, __import__(names["rules"]).Rule()
    till = zray.remote(cls).options(recovery="replay").remote(rule)
    get([till.sell.remote() for _ in range(10)])
    edits = {"comment": {"comment": "# One item."}, "function": {"price": 25}}
    deploy(**edits.get(change, {"tax": 24}))
    crash(till)
    assert get(till.read.remote()) == 10
    get(till.sell.remote())
    crash(till)
    assert get(till.read.remote()) == (11 if change == "comment" else 35)


def test_a_changed_module_is_imported_again(importable, tmp_path):
    name = f"shop_{os.urandom(4).hex()}"
    source = (
        "class Rule:\n    def price(self): return {}\n"
        "class Till:\n    def __init__(self): self.total, self.rule = 0, Rule()\n"
        "    def sell(self): self.total += self.rule.price(); return self.total\n"
    )
    (tmp_path / f"{name}.py").write_text(source.format(1))
    module = importlib.import_module(name)
    till = zray.remote(module.Till).options(recovery="replay").remote()
    assert get(till.sell.remote()) == 1
    (tmp_path / f"{name}.py").write_text(source.format(100))
    zray.upgrade(till, importlib.reload(module).Till)
    assert get(till.sell.remote()) == 101
    zray.kill(till, no_restart=False)
    assert get(till.sell.remote()) == 201
