"""The tests of tests/cluster/test_nested_refs.py that need zray's internals."""

import numpy as np
import pytest

import zray
from tests.cluster.test_nested_refs import make
from tests.waiting import wait_until

pytestmark = pytest.mark.usefixtures("node")


@zray.remote
def read(refs, more=None):
    were_here = all(ref.client.waiter.is_ready(ref.key) for ref in refs)
    return were_here, zray.get(refs), more


@pytest.mark.slow
def test_most_tasks_find_the_values_of_nested_refs_available_at_their_start():
    def mostly():
        done = zray.get([read.remote([make.remote(at), make.remote(-at)]) for at in range(200)])
        assert [values for _were_here, values, _more in done] == [[at, -at] for at in range(200)]
        return sum(were_here for were_here, *_rest in done) > 150

    wait_until(mostly, 20)  # The values are late while workers start.


@pytest.mark.parametrize("numbers", [10, 5000, 100_000])
@pytest.mark.parametrize("is_ready", [False, True])
def test_each_task_gets_its_nested_values_together_with_its_other_arguments(numbers, is_ready):
    made = [make.remote(np.full(numbers, at)) for at in range(40)]
    if is_ready:
        zray.wait(made, num_returns=len(made))
    refs = [read.remote([each], more=np.full(numbers, -at)) for at, each in enumerate(made)]
    for at, (_were_here, (value,), more) in enumerate(zray.get(refs)):
        assert (value == at).all()
        assert (more == -at).all()
