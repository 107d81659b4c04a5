"""The tests of tests/compat/test_names.py that need zray's internals."""

import pickle

import pytest

import zray as ray


def test_ids_work_as_objects_and_as_strings():
    @ray.remote
    class Tells:
        def ids(self):
            context = ray.get_runtime_context()
            assert ray.put(0).job_id() == context.job_id.binary()
            return context.actor_id, context.node_id.hex(), context.job_id.binary()

    actor = Tells.remote()
    mine, node, job = ray.get(actor.ids.remote(), timeout=20)
    assert mine == actor._actor_id.hex() == actor._ray_actor_id.hex()
    assert ray.ActorID.from_hex(mine.hex()) == ray.ActorID(mine.binary()) == mine
    assert node in {each["NodeID"] for each in ray.nodes()}
    assert job.hex() == ray.get_runtime_context().get_job_id()
    assert job == actor.ids.remote().job_id()
    assert pickle.loads(pickle.dumps(mine)) == mine
    assert ray.ActorID.nil().is_nil()
    assert not mine.is_nil()
    with pytest.raises(ValueError, match="NodeID"):
        ray.NodeID(mine.hex())
