"""Tests the rule by which initial voters create a cluster."""

import itertools

import pytest

from zray.brokers.gcs_client.bootstrap import Bootstrap

VOTERS = ["tcp://a:1", "tcp://b:1", "tcp://c:1"]


def started(address: str, state: str = "empty") -> Bootstrap:
    voter = Bootstrap(address, VOTERS)
    if state != "has tables":
        voter.on_empty_directory()
    if state == "knows a cluster":
        voter.on_cluster_known()
    return voter


def test_only_the_first_voter_creates_a_cluster_and_only_if_all_are_empty():
    for states in itertools.product(("empty", "has tables", "knows a cluster", "down"), repeat=3):
        pairs = zip(VOTERS, states, strict=True)
        running = {address: started(address, state) for address, state in pairs if state != "down"}
        for sender, receiver in 2 * list(itertools.permutations(running, 2)):
            running[receiver].on_report(sender, running[sender].report)
        creators = [address for address, voter in running.items() if voter.should_create]
        assert creators == (VOTERS[:1] if set(states) == {"empty"} else []), states


@pytest.mark.parametrize(("sender", "report"), [(VOTERS[2], VOTERS[::-1]), ("tcp://d:1", VOTERS)])
def test_a_report_of_another_list_or_another_node_does_not_count(sender, report):
    first = started(VOTERS[0])
    first.on_report(VOTERS[1], VOTERS)
    first.on_report(sender, report)
    assert not first.should_create
    assert "waits for c:1." in first.describe_wait()


def test_a_sole_initial_voter_creates_its_cluster_once():
    voter = Bootstrap(VOTERS[0], VOTERS[:1])
    voter.on_empty_directory()
    assert voter.should_create
    voter.on_created()
    assert not voter.should_create
