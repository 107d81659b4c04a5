"""The origins of one call are bounded."""

import pytest

from zray.actors.origins import Origin, Origins


@pytest.mark.reaches("actors.origins._REFS_MAX", 2)
def test_the_oldest_origins_are_forgotten():
    origins = Origins(b"call")
    for number in (1, 2, 3):
        origins.observed[number] = True
        origins.add(number, Origin(number))
    assert [*map(origins.of, (1, 2, 3))] == [None, Origin(2), Origin(3)]
    assert [*origins.observed] == [2, 3]
