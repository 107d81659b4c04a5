"""Tests that unpickling leaves local classes unchanged and updates foreign ones."""

import pickle
import subprocess
import sys
from typing import Any

from zray.serialization.reducers import dump_by_value

ELSEWHERE = """\
import struct, sys
from zray.serialization.reducers import dump_by_value
class Settings:
    limit = 1
for limit in (1, 2):
    Settings.limit = limit
    data = dump_by_value(Settings())
    sys.stdout.buffer.write(struct.pack("<I", len(data)) + data)
"""


def test_a_returning_instance_does_not_revert_a_local_class() -> None:
    class Settings:
        limit = 1

        def read(self) -> int:
            return 0

    sent = dump_by_value(Settings())
    read, Settings.limit = Settings.read, 2
    returned = pickle.loads(sent)
    assert type(returned) is Settings
    assert (Settings.limit, Settings.read) == (2, read)


def test_a_foreign_class_follows_changes_made_by_its_sender() -> None:
    printed = subprocess.run([sys.executable, "-c", ELSEWHERE], capture_output=True, check=True)
    arrived: list[Any] = []
    rest = printed.stdout
    while rest:
        end = 4 + int.from_bytes(rest[:4], "little")
        arrived.append(pickle.loads(rest[4:end]))
        assert type(arrived[-1]).limit == len(arrived)
        # Forwarding the class does not make it a local class.
        pickle.loads(dump_by_value(arrived[-1]))
        rest = rest[end:]
    assert type(arrived[0]) is type(arrived[1])


SLOTTED = """\
import dataclasses, pickle, sys
from zray.serialization.reducers import dump_by_value
@dataclasses.dataclass(slots=True, weakref_slot=True)
class Point:
    x: int
    y: int = 2
class One:
    __slots__ = "only"
class Below(Point):
    __slots__ = ("__hidden",)
    def hide(self):
        self.__hidden = self.x
        return self
class Empty(Point):
    __slots__ = ()
one = One()
one.only = 3
values = pickle.loads(dump_by_value([Point(1), one, Below(4).hide(), Empty(5)]))
sys.stdout.buffer.write(dump_by_value(values))
"""


def test_values_with_slots_round_trip_without_a_dict() -> None:
    """Regression: a class recreated without its slots gave its instances a __dict__."""
    printed = subprocess.run([sys.executable, "-c", SLOTTED], capture_output=True, check=True)
    for data in (printed.stdout, dump_by_value(pickle.loads(printed.stdout))):
        point, one, below, empty = pickle.loads(data)
        assert (point.x, point.y, one.only) == (1, 2, 3)
        assert (below.x, below._Below__hidden, empty.x) == (4, 4, 5)
        assert not any(hasattr(value, "__dict__") for value in (point, one, below, empty))
