"""Tests which changes of code a class's fingerprint notices."""

import importlib
import os
import sys

import pytest

from zray.compat.fingerprint import fingerprint_of

SOURCE = """
import functools, time
RATE, STARTED, calls = 2, time.time(), 0

def unused():
    return 1

@functools.lru_cache
def tax(amount, minimum=5):
    return max(minimum, amount * RATE)

class Base:
    LIMIT = 1000
    @property
    def fee(self):
        return 3

class Till(Base):
    def sell(self, amount):
        "Sell an item."
        global calls
        calls += 1
        return [tax(each) + self.fee for each in (amount, STARTED)]
"""


@pytest.fixture
def fingerprint(tmp_path, monkeypatch):
    name = f"till_{os.urandom(4).hex()}"
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def of(source):
        (tmp_path / f"{name}.py").write_text(source)
        importlib.invalidate_caches()
        try:
            return fingerprint_of(importlib.import_module(name).Till)
        finally:
            del sys.modules[name]

    return of


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("calls += 1", "calls += 2"),
        ("amount * RATE", "amount + RATE"),
        ("minimum=5", "minimum=6"),
        ("= 2, time", "= 3, time"),
        ("return 3", "return 4"),
        ("LIMIT = 1000", "LIMIT = 1001"),
    ],
)
def test_a_change_of_behaviour_changes_the_fingerprint(fingerprint, old, new):
    assert fingerprint(SOURCE) != fingerprint(SOURCE.replace(old, new))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("Sell an item.", "Sell it."),
        ("return 1", "return 7"),
        ("\nclass Base", "\n# Note.\nclass Base"),
    ],
)
def test_other_changes_do_not(fingerprint, old, new):
    assert fingerprint(SOURCE) == fingerprint(SOURCE.replace(old, new))
