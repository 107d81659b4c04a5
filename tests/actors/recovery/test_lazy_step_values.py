"""Tests that the watch of a step follows the lazy imports of Python 3.15."""

import sys
from types import SimpleNamespace

import pytest

from zray.actors.recovery.step_changes import ChangeWatch

pytestmark = pytest.mark.introspection
SOURCE = """
__lazy_modules__ = ["lazy_growth"]
from lazy_growth import grow

def step():
    grow(table)
"""


def test_the_watch_reads_the_attributes_that_a_lazily_imported_function_names(
    tmp_path, monkeypatch
):
    (tmp_path / "lazy_growth.py").write_text("def grow(table): table.rows[-1].append(1)")
    monkeypatch.syspath_prepend(tmp_path)
    script = {"__name__": "__main__", "table": SimpleNamespace(rows=[[]])}
    exec(SOURCE, script)
    watch = ChangeWatch(script["table"], (), script["step"], is_deep=True)
    script["step"]()
    del sys.modules["lazy_growth"]
    assert watch.changed() == "self.rows"
