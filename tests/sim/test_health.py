"""The problems in a node's status end when their cause has ended."""

import pytest

from tests.sim.scenario import scenario
from zray.brokers.state_api.recent_counts import RECENT_S

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def problems(cluster, node):
    return cluster.ask(node, "status")["problems"]


@scenario
def test_an_event_is_a_problem_only_while_it_recurs(cluster):
    head = cluster.start()
    for _ in range(3):
        head.cluster.members.refused += 1
        head.local_tables.write_failures += 1
        head.scheduler.oom_policy.kill_counts["hog"] += 1
        cluster.sleep(RECENT_S / 2)
        assert len(problems(cluster, head)) == 3
    cluster.sleep(RECENT_S / 2 + 1)
    assert problems(cluster, head) == []


@scenario
def test_a_lost_node_is_a_problem_until_it_is_replaced(cluster):
    head, one = cluster.start(), cluster.start()
    cluster.kill(one)
    cluster.sleep(RECENT_S + 1)
    assert "was lost" in str(problems(cluster, head))
    cluster.start()
    cluster.run_until(lambda: not problems(cluster, head))
