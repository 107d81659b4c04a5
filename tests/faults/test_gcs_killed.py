"""Tests that each write is applied exactly once when the GCS is killed in any disk call.

The test makes one call hang and kills the process in it. Each key is put once without overwrite, so
the reply reveals a duplicate write, and a missing key reveals a lost one.
"""

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.brokers.gcs.gcs_process import Driven, GcsProcess
from tests.faults.injection import Faults
from zray.brokers.gcs import commands as gcs_commands

pytestmark = [pytest.mark.slow, pytest.mark.no_retry]

CALLS = ("write", "sync", "room", "name")
STEPS_MAX = 60
VALUE = bytes(300_000)
"""A few of these fill one log file."""


@pytest.fixture
def gcs(faults: Faults, run_folder: Path) -> Iterator[GcsProcess]:
    """Start a GCS process with fault injection."""
    process = GcsProcess(run_folder)
    yield process
    faults.heal()
    process.close()


def test_each_write_is_applied_once_when_the_gcs_is_killed_in_any_disk_call(
    gcs: GcsProcess, faults: Faults
) -> None:
    one = Driven(gcs.endpoint)
    numbers = itertools.count()
    answers: dict[bytes, list[tuple[object, object]]] = {}
    for step in faults.steps(STEPS_MAX):
        faults.fail(*CALLS, under=gcs.folder / "gcs", skip=step, count=1, delay_s=600)
        while not faults.failed:
            key = b"%d" % next(numbers)
            answers[key] = one.start(gcs_commands.KvPut("", key, VALUE, False))
            one.until(lambda key=key: answers[key] or faults.failed)  # type: ignore[misc]
        gcs.kill()
        faults.heal()
        gcs.start()
        one.until(lambda: all(answers.values()))
    assert [got for got in answers.values() if got != [(True, None)]] == []
    found = [key for key in answers if one.ask(gcs_commands.KvExists("", key))]
    assert found == list(answers)
    one.close()
