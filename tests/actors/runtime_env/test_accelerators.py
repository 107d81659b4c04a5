"""What user code sees of the devices that it holds."""

from zray.actors.runtime_env.accelerators import Devices


def test_gpus_that_are_not_held_are_hidden_where_there_are_any():
    environ = {"CUDA_VISIBLE_DEVICES": "0,1"}
    devices = Devices(environ, {"GPU": 20_000})
    devices.expose(["1"])
    assert environ == {"CUDA_VISIBLE_DEVICES": "1"}
    devices.expose([])
    assert environ == {"CUDA_VISIBLE_DEVICES": ""}
    Devices(kept := {"CUDA_VISIBLE_DEVICES": "0"}, {}).expose([])
    assert kept == {"CUDA_VISIBLE_DEVICES": "0"}


def test_devices_of_other_kinds_are_shown_as_long_as_they_are_held():
    environ = {"TPU_VISIBLE_CHIPS": "4,5"}
    devices = Devices(environ, {"TPU": 20_000, "HPU": 10_000})
    devices.expose(["TPU:5", "HPU:0"])
    assert environ == {"TPU_VISIBLE_CHIPS": "5", "HABANA_VISIBLE_MODULES": "0"}
    devices.expose(["TPU:4", "TPU:5"])
    assert environ == {"TPU_VISIBLE_CHIPS": "4,5"}
    devices.expose([])
    assert environ == {"TPU_VISIBLE_CHIPS": "4,5"}
