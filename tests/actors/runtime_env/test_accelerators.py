"""Tests which accelerators are visible to user code."""

import ctypes
import os
import subprocess

import pytest

from zray.actors.runtime_env.accelerators import Devices
from zray.actors.runtime_env.fork_safety import watching_variables
from zray.actors.runtime_env.getenv_watch import GetenvWatch
from zray.host.resources import node_resources


def test_unassigned_gpus_are_hidden_if_the_node_has_gpus():
    environ = {"CUDA_VISIBLE_DEVICES": "0,1"}
    devices = Devices(environ, {"NVIDIA": ["CUDA_VISIBLE_DEVICES"]})
    devices.expose(["1"])
    assert environ == {"CUDA_VISIBLE_DEVICES": "1"}
    devices.expose([])
    assert environ == {"CUDA_VISIBLE_DEVICES": ""}
    Devices(kept := {"CUDA_VISIBLE_DEVICES": "0"}, {}).expose([])
    assert kept == {"CUDA_VISIBLE_DEVICES": "0"}


def test_other_accelerators_are_restricted_only_while_they_are_assigned():
    environ = {"TPU_VISIBLE_CHIPS": "4,5"}
    devices = Devices(
        environ, {"Google": ["TPU_VISIBLE_CHIPS"], "Intel Gaudi": ["HABANA_VISIBLE_MODULES"]}
    )
    devices.expose(["TPU:5", "HPU:0"])
    assert environ == {"TPU_VISIBLE_CHIPS": "5", "HABANA_VISIBLE_MODULES": "0"}
    devices.expose(["TPU:4", "TPU:5"])
    assert environ == {"TPU_VISIBLE_CHIPS": "4,5"}
    devices.expose([])
    assert environ == {"TPU_VISIBLE_CHIPS": "4,5"}


CUDA, HIP, ROCR = (f"{name}_VISIBLE_DEVICES" for name in ("CUDA", "HIP", "ROCR"))
NOSET, ON_ZERO = "RAY_EXPERIMENTAL_NOSET_", "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO"


@pytest.mark.parametrize(
    ("before", "with_second_gpu", "without_gpu"),
    [
        ({HIP: "2,3"}, {HIP: "3", CUDA: "3"}, {HIP: "-1", CUDA: "-1"}),
        ({ROCR: "4,5"}, {ROCR: "5"}, {ROCR: ""}),
        ({ROCR: "4,5,6", HIP: "0,2"}, {HIP: "2", CUDA: "2"}, {HIP: "-1", CUDA: "-1"}),
        ({ROCR: "4,5", CUDA: "4,5"}, {CUDA: "5"}, {CUDA: ""}),
        ({CUDA: "4,5", NOSET + CUDA: "True"}, {}, {}),
        ({CUDA: "4,5", NOSET + CUDA: "0"}, {CUDA: "5"}, {CUDA: ""}),
        ({HIP: "2,3", NOSET + HIP: "1"}, {}, {}),
        ({HIP: "2,3", NOSET + CUDA: "1"}, {HIP: "3"}, {HIP: "-1"}),
        ({ROCR: "4,5", NOSET + ROCR: "1"}, {}, {}),
        ({ON_ZERO: "0"}, {CUDA: "1"}, {}),
    ],
)
def test_a_worker_changes_only_these_variables(tmp_path, before, with_second_gpu, without_gpu):
    node = node_resources(num_gpus=2, environ=before, root=tmp_path)
    devices = Devices(environ := dict(before), node.device_variables)
    devices.expose([node.gpu_ids[1]])
    assert environ == before | with_second_gpu
    devices.expose([])
    assert environ == before | without_gpu


@pytest.mark.parametrize(
    ("module", "code", "is_use"),
    [
        ("sim", "os.getenv('MASK')", True),
        ("sim", "b'MASK' in os.environb", True),
        ("sim", "os.environ.copy()", True),
        ("sim", "os.getenv('OTHER')", False),
        ("tqdm.utils", "list(os.environ.items())", False),
    ],
)
def test_each_way_to_read_a_variable_is_noticed(module, code, is_use):
    used = []
    with watching_variables(["MASK"], used.append):
        exec(code, {"os": os, "__name__": module})
    os.getenv("MASK")
    assert used == ["MASK"] * is_use


@pytest.mark.parametrize(
    ("code", "is_use"),
    [
        ("libc.getenv(b'MASK')", True),
        ("subprocess.run('true')", True),
        ("os.system('true')", True),
        ("libc.getenv(b'MAS'), libc.getenv(b'OTHER')", False),
        ("subprocess.run('true', env={})", False),
    ],
)
def test_a_read_outside_python_is_noticed(code, is_use):
    libc, watch = ctypes.CDLL(None), GetenvWatch(["MASK"])
    exec(code, {"os": os, "libc": libc, "subprocess": subprocess})
    assert watch.take_read() == ["MASK"] * is_use
    watch.close()
    assert not libc.getenv(b"MASK")
