"""Tests that remote tracebacks show source lines that exist in no file, as in a notebook."""

import linecache
from typing import Any

import pytest

import zray
from zray.testing import Cluster

pytestmark = pytest.mark.slow

CELL = "def far_away():\n    return undefined  # in no file\n"


def test_a_traceback_from_another_node_has_the_lines_of_a_cell(two_nodes: Cluster) -> None:
    name = "<ipython-input-1-5b1b1b6b6b0f>"
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(CELL, name, "exec"), names)
    linecache.cache[name] = (len(CELL), None, CELL.splitlines(keepends=True), name)
    function = zray.remote(names["far_away"])
    with pytest.raises(NameError, match="# in no file"):
        zray.get(function.options(resources={"far": 1}).remote(), timeout=30)
