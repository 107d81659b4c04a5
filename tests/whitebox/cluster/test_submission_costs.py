"""Tests that an Executor repeats no search for the calls of a script's function."""

from tests.cluster.test_lasting_globals import LOCAL, START

REPEATS = """
from zray.serialization import reducers
from zray.util import global_log

@dataclasses.dataclass
class Row:
    number: int

def number_of(row):
    return getattr(row, "number", row)

def count(owner, name):
    calls, original = [], getattr(owner, name)
    setattr(owner, name, lambda *args, **kwargs: calls.append(1) or original(*args, **kwargs))
    return calls

zray.init(num_cpus=1)
with OURS(1) as pool:
    assert [*pool.map(number_of, [1, Row(2)])] == [1, 2]
    assert [*pool.map(number_of, range(5), chunksize=2)] == [*range(5)]
    picklers, searches = count(global_log, "_CallPickler"), count(reducers, "_reduce_instance")
    print(pool.submit(number_of, 3).result(), len(picklers))
    print(sum(pool.map(number_of, map(Row, range(500)), chunksize=500)), len(searches) < 50)
"""


def test_a_top_level_function_needs_no_pickler_and_a_record_no_search_for_a_reducer(place):
    assert place.drive(START + REPEATS, "Executor", env=LOCAL) == "3 0\n124750 True\n"
