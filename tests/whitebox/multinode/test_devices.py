"""Tests the placement on declared GPUs of two nodes, and what `status` shows of it."""

import atexit
import json
import time

import pytest

import zray
import zray.testing
from tests.leases import DEFAULT_LEASE_S
from tests.printed import printed
from tests.waiting import wait_until
from zray.cli.status import status
from zray.util import placement_group, remove_placement_group, state
from zray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

pytestmark = pytest.mark.slow


@zray.remote(num_cpus=0)
class Model:
    def __init__(self, load_s=0):
        time.sleep(load_s)

    def predict(self):
        return len(zray.get_gpu_ids())


def exit_when(path):
    atexit.register(wait_until, path.exists)


def model(group, gpus, load_s=0):
    strategy = PlacementGroupSchedulingStrategy(group)
    return Model.options(num_gpus=gpus, scheduling_strategy=strategy).remote(load_s)


def test_actors_fill_the_bundles_of_all_nodes_and_status_names_them(tmp_path):
    def shown(*, as_json):
        with printed() as said:
            status(zray.nodes()[0]["Directory"], as_json=as_json)
        return said()

    with zray.testing.Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        for name in "ab":
            cluster.add_node(num_cpus=1, num_gpus=2, labels={"name": name})
        with zray.init(cluster.address):
            for names in ("ab", "ba"):
                selectors = [{"name": name} for name in names]
                group = placement_group([{"GPU": 2}, {"GPU": 1}], bundle_label_selector=selectors)
                actors = [model(group, 1), model(group, 2)]
                assert zray.get([each.predict.remote() for each in actors], timeout=30) == [1, 2]
                remove_placement_group(group)

            on_a = zray.remote(num_gpus=2, label_selector={"name": "a"})
            zray.get(on_a(exit_when).remote(tmp_path / "exit"), timeout=30)
            waiting = on_a(lambda: None).remote()
            wait_until(lambda: "its processes have been exiting" in shown(as_json=True))
            wait_until(lambda: "processes are still exiting" in str(state.why(waiting)))
            assert "none runs" not in shown(as_json=True)
            (tmp_path / "exit").touch()
            zray.get(waiting, timeout=30)

            group = placement_group([{"GPU": 0.6}] * 4, name="rollout")
            actors = [model(group, 0.6, load_s=600) for _ in range(4)]
            _calls = [each.predict.remote() for each in actors]
            expected = ["Model.__init__"] * 4 + ["Model.predict"] * 4
            live = [("state", "!=", "FINISHED")]
            wait_until(
                lambda: sorted(row["name"] for row in state.list_tasks(filters=live)) == expected
            )
            report = json.loads(shown(as_json=True))
            assert [row["free"] for row in report["devices"]] == [0.4] * 4
            for row in report["devices"]:
                bundle, actor = row["holders"]
                assert bundle["name"].endswith("of rollout")
                assert (actor["name"], actor["note"]) == ("Model", "in __init__")
            assert sum(row["init_s"] is not None for row in report["actors"]) == 4
            assert shown(as_json=False).count("2 × {GPU: 0.6} on") == 2
