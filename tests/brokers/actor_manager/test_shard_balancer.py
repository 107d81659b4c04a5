"""Tests the balancer's orders against a model of owner nodes that follow them."""

import random
from collections import Counter

import pytest

from zray.brokers.actor_manager.shard_balancer import ShardBalancer
from zray.protocol.ids import node_id, node_of, process_id
from zray.protocol.peer_messages import ShardPlace, ShardSet

NODES = [node_id(b"nod%d" % index) for index in range(5)]
MOVE_S = 3


def run(sets: list[list[bytes]], targets: list[bytes], broken: bytes = b"") -> int:
    """Balance the nodes of the shards in place, and return the number of moves.

    Two nodes own the shards in turn. A shard that is sent to `broken` comes back.
    """
    balancer, incarnations, arrives_at = ShardBalancer(), Counter[bytes](), dict[bytes, int]()
    for now in range(600):
        for owner in range(2):
            report = [ShardSet("", str(at), targets, []) for at in range(len(sets))]
            for at, nodes in enumerate(sets):
                for index in range(owner, len(nodes), 2):
                    actor, worker = bytes([at, index]), process_id(nodes[index], b"work")
                    is_moving = now < arrives_at.get(actor, 0)
                    place = (actor, incarnations[actor], worker, is_moving, not is_moving, True)
                    report[at].shards.append(ShardPlace(*place))
            balancer.reported(NODES[owner], report, now)
        if (move := balancer.tick(NODES, now, may_move=True)) is not None:
            assert now >= max(arrives_at.values(), default=0), "two shards move at once"
            assert now < 500, "the moves do not end"
            at, index = actor = move.message.actor
            assert move.owner_node == NODES[index % 2]
            incarnations[actor] += 1
            arrives_at[actor] = now + MOVE_S
            if move.message.node != broken:
                sets[at][index] = node_of(move.message.node)
    return incarnations.total()


def spread(nodes: list[bytes]) -> int:
    counts = [nodes.count(each) for each in NODES]
    return max(counts) - min(counts)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_each_set_ends_evenly_spread(seed: int) -> None:
    rng = random.Random(seed)
    sets = [rng.choices(NODES[:3], k=rng.randint(1, 12)) for _ in range(3)]
    run(sets, NODES)
    assert max(map(spread, sets)) <= 1
    assert run(sets, NODES) == 0


def test_a_new_node_gets_its_share_with_the_fewest_moves() -> None:
    assert run([NODES[:4] * 5], NODES) == 4


def test_small_sets_spread_together() -> None:
    sets = [[NODES[0]] for _ in NODES]
    run(sets, NODES)
    assert sorted(nodes[0] for nodes in sets) == NODES


def test_shards_move_only_to_their_targets() -> None:
    sets = [[NODES[0]] * 6]
    run(sets, NODES[:2])
    assert Counter(sets[0]) == {NODES[0]: 3, NODES[1]: 3}


def test_a_node_at_which_a_shard_has_not_arrived_is_not_tried_again() -> None:
    assert run([[NODES[0]] * 6], NODES[:2], broken=NODES[1]) == 1
