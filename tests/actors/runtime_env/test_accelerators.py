"""Tests which accelerators are visible to user code."""

from zray.actors.runtime_env.accelerators import Devices


def test_unassigned_gpus_are_hidden_if_the_node_has_gpus():
    environ = {"CUDA_VISIBLE_DEVICES": "0,1"}
    devices = Devices(environ, {"GPU": 20_000})
    devices.expose(["1"])
    assert environ == {"CUDA_VISIBLE_DEVICES": "1"}
    devices.expose([])
    assert environ == {"CUDA_VISIBLE_DEVICES": ""}
    Devices(kept := {"CUDA_VISIBLE_DEVICES": "0"}, {}).expose([])
    assert kept == {"CUDA_VISIBLE_DEVICES": "0"}


def test_other_accelerators_are_restricted_only_while_they_are_assigned():
    environ = {"TPU_VISIBLE_CHIPS": "4,5"}
    devices = Devices(environ, {"TPU": 20_000, "HPU": 10_000})
    devices.expose(["TPU:5", "HPU:0"])
    assert environ == {"TPU_VISIBLE_CHIPS": "5", "HABANA_VISIBLE_MODULES": "0"}
    devices.expose(["TPU:4", "TPU:5"])
    assert environ == {"TPU_VISIBLE_CHIPS": "4,5"}
    devices.expose([])
    assert environ == {"TPU_VISIBLE_CHIPS": "4,5"}
