"""Tests shrink a limit in all processes, and hear its mark from any of them."""

import subprocess
import sys

import pytest

from tests.house.sources import ROOT
from tests.knobs import Marks, limits, marks_file, shrunk, tiny_choice
from zray.brokers.placement_groups import table
from zray.protocol import limits as shared

_TWO_BUNDLES = """
from zray.brokers.placement_groups import table
from zray.errors import OptionError
try:
    table.read_spec(b"g" * 16, ["", "", "PACK", [[{"CPU": 10_000}, {}]] * 2, False], b"j", b"o")
except OptionError as error:
    print(error)
"""


def in_a_child(program):
    return subprocess.check_output([sys.executable, "-c", program], text=True)


def test_a_limit_shrinks_where_it_is_declared_and_imported_and_then_comes_back():
    real = shared.BUNDLES_MAX
    with shrunk({"BUNDLES_MAX": 7}):
        assert shared.BUNDLES_MAX == table.BUNDLES_MAX == 7
    assert shared.BUNDLES_MAX == table.BUNDLES_MAX == real
    assert type(real) is int


def test_a_child_gets_the_value_and_reports_the_mark_only_at_the_limit():
    with marks_file() as path:
        marks = Marks(path)
        assert in_a_child(_TWO_BUNDLES) == ""
        assert "BUNDLES_MAX" not in marks.reached()
        with shrunk({"BUNDLES_MAX": 1}):
            assert "1 to 1 bundles" in in_a_child(_TWO_BUNDLES)
        assert "BUNDLES_MAX" in marks.reached()


@pytest.mark.slow
def test_a_test_that_does_not_reach_its_limit_fails(tmp_path):
    file = tmp_path / "test_idle.py"
    file.write_text('import pytest\n@pytest.mark.reaches("BUNDLES_MAX", 1)\ndef test_idle(): pass')
    command = [sys.executable, "-m", "pytest", "-c", "pyproject.toml", "-p", "tests.conftest", file]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "the test has not reached ['BUNDLES_MAX']" in done.stdout


def test_a_seed_always_chooses_the_same_tiny_limits():
    every = tiny_choice("all")
    assert every.keys() >= {name for name, limit in limits().items() if limit.tiny is not None}
    assert tiny_choice(1) == tiny_choice(1)
    assert tiny_choice(1).items() <= every.items()
