"""Compares the detection of deadlocks among keys with a run of all keys that can finish."""

from hypothesis import given
from hypothesis import strategies as st

from zray.actors.keyed.wait_graph import Wait, deadlocked_keys

KEYS = st.sampled_from([b"a", b"b", b"c", b"d", b"e"])
WAITS = st.builds(Wait, st.dictionaries(st.integers(0, 2), KEYS), st.integers(0, 1))


def finishing(graph):
    finished = {b"a", b"b", b"c", b"d", b"e"} - graph.keys()
    for _ in graph:
        for key, waits in graph.items():
            left = [
                [each for each in wait.calls.values() if each not in finished] for wait in waits
            ]
            if all(len(calls) <= wait.spare for calls, wait in zip(left, waits, strict=True)):
                finished.add(key)
    return finished


@given(st.lists(st.tuples(KEYS, WAITS), max_size=12))
def test_a_wait_is_refused_exactly_if_its_key_could_never_finish(steps):
    graph = {}
    for key, wait in steps:
        graph.setdefault(key, []).append(wait)
        cycle = deadlocked_keys(key, lambda each: graph.get(each, ()))
        assert bool(cycle) == (key not in finishing(graph))
        assert not finishing(graph) & {*cycle}
        if cycle:
            graph[key].pop()
