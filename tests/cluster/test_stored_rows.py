"""Resumes keys whose rows are in their database and in several records of their journal.

stored_rows.tar.xz has the directory that the first run of PROGRAM has left. Never write it again.
"""

from pathlib import Path

import pytest

PROGRAM = """
import sys, zray

class Notes:
    def __init__(self, key):
        self.lines = []

    def add(self, line):
        self.lines.append(line)

    def read(self):
        return self.lines

zray.init("local", num_cpus=1)
notes = zray.KeyedActors(Notes, name="notes", shards=1, durable="data")
expected, is_first = {}, sys.argv[1] == "first"
for step in range(60):
    key, line = step % 45, str(step) * (4000 if step < 45 else 1)
    expected.setdefault(key, []).append(line)
    if is_first:
        zray.get(notes[key].add.remote(line))
for key in (3, 20, 44):
    del expected[key]
    assert notes.delete(key) == is_first
assert {key: zray.get(notes[key].read.remote()) for key in notes.keys()} == expected
"""

pytestmark = pytest.mark.slow


def test_a_later_run_has_all_rows(place):
    place.drive(PROGRAM, "first")
    place.drive(PROGRAM, "second")


@pytest.mark.mandatory
def test_the_stored_fixture_has_all_rows(place):
    place.unpack(Path(__file__).with_name("stored_rows.tar.xz"))
    place.drive(PROGRAM, "second")
