"""Tests Ray's APIs for the runtime context, node addresses and object locations."""

import os

import numpy as np
import pytest

import zray as ray
from tests.waiting import wait_until


def test_a_task_reads_its_runtime_context():
    @ray.remote
    def place():
        context = ray.get_runtime_context()
        with pytest.warns(DeprecationWarning, match="Use get_.*_id"):
            older = (context.job_id, context.node_id, context.task_id, context.actor_id)
        assert context.get()["task_id"].hex() == context.get_task_id()
        return (
            older,
            (context.get_job_id(), context.get_node_id(), context.get_task_id(), None),
            context.get_node_labels(),
            context.get_session_name(),
        )

    ref = place.remote()
    older, newer, labels, session = ray.get(ref, timeout=20)
    assert older == newer
    assert older[2] == ref.hex()
    assert session == ray.get_runtime_context().get_session_name()
    assert labels["ray.io/node-id"] == older[1]
    assert ray.get_runtime_context().get_temp_dir() == os.path.dirname(ray.nodes()[0]["Directory"])
    assert labels == {row["NodeID"]: row["Labels"] for row in ray.nodes()}[older[1]]


def test_a_task_is_sent_to_a_node_by_its_label():
    @ray.remote(num_cpus=0)
    def place():
        return ray.get_runtime_context().get_node_id()

    for row in ray.nodes():
        chosen = place.options(label_selector={"ray.io/node-id": row["NodeID"]})
        assert ray.get(chosen.remote(), timeout=20) == row["NodeID"]


def test_the_result_of_init_has_the_node_address():
    context = ray.init(ignore_reinit_error=True)
    assert "session_dir" in context
    assert context.get("no_such_key") is None
    assert context["node_ip_address"] == ray.util.get_node_ip_address()
    assert dict(context) == context.address_info


def test_a_task_error_has_traceback_str():
    @ray.remote
    def fails():
        raise KeyError("key")

    with pytest.raises(ray.exceptions.RayTaskError) as caught:
        ray.get(fails.remote(), timeout=20)
    assert "in fails" in caught.value.traceback_str


def test_get_object_locations_reports_nodes_and_sizes(tmp_path):
    made = tmp_path / "made"

    @ray.remote
    def make(waits):
        wait_until(lambda: not waits or made.exists())
        return np.zeros(1_000_000, "u1"), ray.get_runtime_context().get_node_id()

    here = ray.get_runtime_context().get_node_id()
    small, large, pending = ray.put("123"), ray.put(np.zeros(2_000_000)), make.remote(True)
    result = make.remote(False)
    ray.wait([result], timeout=20)
    found = ray.experimental.get_object_locations([small, large, pending, result])
    assert found[pending] == {"node_ids": [], "object_size": None}
    assert [found[ref]["node_ids"] for ref in (small, large)] == [[here], [here]]
    assert 0 < found[small]["object_size"] < 100
    assert found[large]["object_size"] > 16_000_000
    assert found[result]["object_size"] > 1_000_000
    made.touch()
    assert ray.get(result, timeout=20)[1] in found[result]["node_ids"]
    ray.get(pending, timeout=20)
