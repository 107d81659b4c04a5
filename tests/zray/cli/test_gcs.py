"""Tests the fault tolerance summary of `zray-node gcs`."""

import pytest

from zray.cli.gcs import fault_tolerance


@pytest.mark.parametrize(
    ("roles", "silent", "said"),
    [
        (["leader"], 0, "start 2 more with --voter"),
        (["leader", "learner"], 0, "start 1 more with --voter"),
        (["leader", "voter", "voter"], 0, "any one may be lost"),
        (["leader", "voter", "voter"], 1, "one more loss stops all writes"),
        (["leader", "voter", "voter"], 2, "nothing can be written"),
        (["leader", *["voter"] * 4], 0, "any 2 of 5 may be lost"),
        (["leader", *["voter"] * 4], 2, "one more loss stops all writes"),
    ],
)
def test_the_summary_says_how_many_voters_may_be_lost(
    roles: list[str], silent: int, said: str
) -> None:
    rows = [
        {"role": role, "silent_s": 9.0 if number >= len(roles) - silent else 0.1}
        for number, role in enumerate(roles)
    ]
    assert said in fault_tolerance(rows)
