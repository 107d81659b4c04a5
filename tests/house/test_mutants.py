"""Checks that each mutant in tests/mutants still applies to the code and names an existing test."""

from pathlib import Path

import pytest

from tests.mutants.fault import Fault
from tests.mutants.faults import FAULTS

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_each_mutant_matches_the_code_once_and_has_a_test(fault: Fault) -> None:
    assert (ROOT / fault.file).read_text().count(fault.before) == 1
    file, _colons, name = fault.test.split()[0].partition("::")
    assert f"def {name.partition('[')[0]}" in (ROOT / file).read_text()
