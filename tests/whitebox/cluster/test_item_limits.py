"""Tests the limits of stored collections."""

import pytest

import zray
from tests.printed import printed
from tests.waiting import wait_until
from zray.errors import UpgradeError


def get(refs):
    return zray.get(refs, timeout=60)


def diary_class(unloadable=None):
    class Diary:
        class Entry:
            def __init__(self, day):
                self.day = day

            def __setstate__(self, state):
                assert state["day"] != unloadable, "no such day any more"
                vars(self).update(state)

        def __init__(self, _key):
            self.entries = zray.StoredList(map(self.Entry, range(9)))

        def share(self, count):
            self.entries += [[]] * count

    return Diary


@pytest.mark.reaches("actors.keyed.items._KEPT_WARNING", 3)
def test_more_inline_items_than_the_limit_cause_a_warning(own_node):
    diaries = zray.KeyedActors(diary_class(), name="diaries", shards=1)
    with printed() as output:
        get(diaries[0].share.remote(4))
        wait_until(lambda: "over 3 items of a stored collection of Diary" in output())


@pytest.mark.parametrize("day", [1, 4, 7])
def test_an_upgrade_loads_two_items_at_each_end(node, day):
    diaries = zray.KeyedActors(diary_class(), name=f"diaries{day}", shards=1)
    get(diaries[0].share.remote(0))
    if day == 4:
        zray.upgrade(diaries, diary_class(unloadable=day))
    else:
        with pytest.raises(UpgradeError, match="no such day any more"):
            zray.upgrade(diaries, diary_class(unloadable=day))
    diaries.close()
