"""Tests the probes against a search for cycles in the whole wait-for graph."""

from hypothesis import given
from hypothesis import strategies as st

from zray.actors.methods.edge_chasing import Verdict, verdict_of
from zray.protocol.rows import Waiter

calls = st.integers(0, 5).map(lambda number: bytes([number]))
edges = st.sets(st.tuples(calls, calls, st.booleans()), max_size=10)
"""A waiter, the holder of its call, and whether that call is queued and may fail."""


def victims(graph):
    found = set()
    probes = [(Waiter(holder, ""),) for _waiter, holder, may_fail in graph if may_fail]
    while probes:
        path = probes.pop()
        for edge in (each for each in graph if each[0] == path[-1].call):
            verdict = verdict_of(path, edge[1], may_fail=edge[2])
            if verdict is Verdict.DEADLOCK:
                found.add(edge)
            elif verdict is Verdict.PASS_ON:
                probes.append((*path, Waiter(edge[1], "")))
    return found


def queued_in_cycles(graph):
    reaches = {(waiter, holder) for waiter, holder, _may_fail in graph}
    for _ in range(3):
        reaches |= {(a, d) for a, b in reaches for c, d in reaches if b == c}
    return {each for each in graph if each[2] and (each[1], each[0]) in reaches}


@given(edges)
def test_only_calls_in_cycles_fail_and_every_cycle_is_broken(graph):
    while failed := victims(graph):
        assert failed <= queued_in_cycles(graph)
        graph = graph - failed
    assert not queued_in_cycles(graph)


@given(st.permutations([bytes([number]) for number in range(5)]))
def test_one_call_of_a_cycle_fails(order):
    assert len(victims({(order[at - 1], order[at], True) for at in range(5)})) == 1
