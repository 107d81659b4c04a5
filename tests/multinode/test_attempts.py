"""The reconstruction of lost results, for deterministic and for random tasks."""

import collections
import dataclasses
import importlib.util
import os

import numpy as np
import pytest

import zray
from tests.printed import printed
from tests.waiting import wait_until
from zray.errors import ObjectLostError

FAR = {"resources": {"far": 0.01}}
SIZE = 20_000


def get(refs):
    return zray.get(refs, timeout=60)


def replace(cluster, node):
    cluster.remove_node(node, graceful=False)
    return cluster.add_node(resources={"far": 1})


def halves():
    return tuple(np.split(np.random.default_rng().permutation(2 * SIZE), 2))


def is_split(train, test):
    return sorted([*train, *test]) == [*range(2 * SIZE)]


def rollout():
    rewards = np.zeros(SIZE)
    rewards[SIZE // 3] = np.random.default_rng().random()
    return rewards


def walk():
    for _ in range(3):
        yield rollout()


def frames():
    import pandas as pd

    return [pd.DataFrame({"row": each}) for each in halves()]


def with_inner_refs(make_ref):
    seed = np.random.default_rng().random()
    return seed, (np.zeros(SIZE), make_ref(seed))


def with_total():
    rewards = rollout()
    return rewards, rewards.sum()


def pid_of(_value):
    return os.getpid()


def first_of(values):
    return np.array(values)


def test_random_results_are_replaced_only_if_nothing_is_mixed(cluster):
    pytest.importorskip("pandas")
    cluster.add_node()
    far = cluster.add_node(resources={"far": 1})
    with zray.init(cluster.address), printed() as output:
        split = zray.remote(num_returns=2, **FAR)(halves)
        read, unread, passed = split.remote(), split.remote(), split.remote()
        allowed = split.options(any_attempt=True).remote()
        tables = zray.remote(num_returns=2, **FAR)(frames).remote()
        rewards, _total = zray.remote(num_returns=2, **FAR)(with_total).remote()
        inner = zray.remote(num_returns=2, **FAR)(with_inner_refs)
        inners = [inner.remote(each) for each in (zray.put, lambda x: zray.remote(abs).remote(x))]
        get([seed for seed, _large in inners])
        items = list(zray.remote(**FAR)(walk).remote())
        single = zray.remote(**FAR)(rollout)
        seen = [single.remote() for _ in range(2)]
        quiet = [
            single.options(name="unread").remote(),
            single.options(any_attempt=True, name="any").remote(),
        ]
        derived = zray.remote(**FAR)(first_of).remote(passed[1])
        get([read[0], allowed[0], tables[0], items[0]])
        get([zray.remote(**FAR)(pid_of).remote(each) for each in (*seen, quiet[1], passed[0])])
        zray.wait(
            everything := [*unread, rewards, *quiet, derived], num_returns=6, fetch_local=False
        )
        del passed, everything
        replace(cluster, far)

        lost = {"halves": read[1], "frames": tables[1], "with_total": rewards, "walk": items[2]}
        for name, ref in (*lost.items(), *(("with_inner_refs", each[1]) for each in inners)):
            with pytest.raises(ObjectLostError, match=f"task {name} is not deterministic"):
                get(ref)
        with pytest.raises(ObjectLostError, match="task halves is not deterministic"):
            get(derived)
        assert is_split(get(unread[1]), get(unread[0]))
        assert len(get(allowed[1])) == SIZE
        get(quiet)
        get(seen)
        wait_until(lambda: "task rollout is not deterministic" in output())
        assert output().count("is not deterministic") == 1


def steady_values():
    """Return tasks whose values are equal in each attempt, although their pickles may not be."""

    @dataclasses.dataclass
    class Step:
        observation: object

    def local_class():
        return collections.namedtuple("Pair", "left right")(1, 2), Step(np.arange(3))

    def model():
        import torch

        torch.manual_seed(0)
        return torch.nn.Linear(8, 8), torch.eye(4).to_sparse()

    makers = [
        lambda: {str(each) for each in range(100)},
        local_class,
        lambda: lambda: SIZE,
        lambda: [zray.put(1)],
        lambda: [zray.remote(abs).remote(-1)],
    ]
    return [*makers, model] if importlib.util.find_spec("torch") else makers


@pytest.mark.long
@pytest.mark.slow
def test_deterministic_results_are_reconstructed_without_an_alarm(cluster):
    cluster.add_node()
    far = cluster.add_node(resources={"far": 1})

    def pair(make):
        return (np.arange(SIZE), make()), os.getpid()  # Only the lost value must be equal.

    def stream(make):
        for _ in range(2):
            yield np.arange(SIZE), make()

    with zray.init(cluster.address), printed() as output:
        pair, stream = zray.remote(num_returns=2, **FAR)(pair), zray.remote(**FAR)(stream)
        refs = [pair.remote(make)[0] for make in steady_values()]
        refs += [ref for make in steady_values() for ref in stream.remote(make)]
        get([zray.remote(**FAR)(pid_of).remote(each) for each in refs])
        replace(cluster, far)
        assert all(len(values) == SIZE for values, _made in get(refs))
        assert "deterministic" not in output()


@pytest.mark.slow
def test_a_successor_compares_the_results_of_a_dead_owner_node(cluster):
    cluster.add_node()
    cluster.add_node()
    far = cluster.add_node(num_cpus=2, resources={"far": 1})

    def steady():
        return np.arange(SIZE), np.ones(SIZE)

    @zray.remote(**FAR)
    def submit():
        pairs = [zray.remote(num_returns=2, **FAR)(each).remote() for each in (halves, steady)]
        get([ref for pair in pairs for ref in pair])
        return pairs

    with zray.init(cluster.address):
        (train, test), (_counted, ones) = get(submit.remote())
        get(zray.remote(**FAR)(pid_of).remote(train))
        del train
        replace(cluster, far)
        assert get(ones).sum() == SIZE
        with pytest.raises(ObjectLostError, match="task halves is not deterministic"):
            get(test)
