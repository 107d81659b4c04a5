"""Runs docs/guides/workflows.md with crashes. tests/house/test_readme.py runs it without."""

import re

import pytest

from tests.house.sources import ROOT
from tests.house.test_readme import programs

pytestmark = [pytest.mark.slow, pytest.mark.mandatory]
BLOCKS = programs(ROOT / "docs/guides/workflows.md")
PROGRAM = "".join(code for code, _ in BLOCKS)
CRASH_ONCE = """
def crash_once():
    import os, signal
    step_id = zray.get_runtime_context().step_id
    with open("steps", "a+") as log:
        print(step_id, file=log)
        log.seek(0)
        if log.read().split().count(step_id) == 1:
            os.kill(os.getpid(), signal.SIGKILL)
"""


def output_of(place, program):
    child = place.launch(program, embedded=True)
    printed, errors = child.communicate(timeout=100)
    assert child.returncode == 0, errors
    return printed


def test_a_crash_in_each_step_repeats_only_that_step(place):
    program = CRASH_ONCE + re.sub('"""Stands in.*"""', "crash_once()", PROGRAM)
    assert output_of(place, program) == "".join(output for _, output in BLOCKS)
    steps = (place.folder / "steps").read_text().split()
    assert steps[::2] == steps[1::2]
    assert len(set(steps)) == 5 + 2 + 1  # The agency, the model and the bank.


def test_a_claim_expires(place):
    classes = re.sub(r"(?m)^(print|zray\.shutdown|zray\.init).*", "", PROGRAM)
    classes = classes.replace("86_400", "0.1")
    checks = """
print(zray.get(claims["c1"].submit.remote(1)))
while zray.get(claims["c1"].submit.remote(1)) == "waiting":
    pass
print(zray.get(claims["c1"].decide.remote(True)))
"""
    assert output_of(place, classes + checks) == "waiting\nexpired\n"
