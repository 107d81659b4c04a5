"""The alias's shims, its RAY_* variables and its line in `zray-node doctor`."""

import subprocess
import sys
import warnings

import pytest

from zray import errors
from zray.alias import activation, variables
from zray.cli.alias import ray_findings
from zray.launch import config

VARIABLES = {
    "RAY_ADDRESS": "ray://head:6380",
    "RAY_NAMESPACE": "team",
    "RAY_LOG_TO_DRIVER": "0",
    "RAY_OVERRIDE_LABELS": '{"zone": "a"}',
    "RAY_OVERRIDE_RESOURCES": '{"CPU": 3, "disk": 1}',
}
SHIMS = """
import importlib, importlib.util, time, ray, zray
from zray.alias import shims

assert not any(importlib.util.find_spec(f"ray.{name}") for name in ("tune", "data", "train"))
for table in (shims.MODULES, shims.REEXPORTS):
    for module, names in table.items():
        for name in names:
            getattr(importlib.import_module(module), name)

for statement in (
    "import ray.tune", "from ray.rllib.algorithms import ppo", "ray.serve",
    "from ray.data import read_csv", "ray.data.read_csv", "import ray.data.dataset",
    "ray.data.from_pandas_refs([])", "from ray.train import Checkpoint", "ray.train.report",
    "from ray.train.torch import TorchTrainer", "from ray.train._internal.session import report",
):
    try:
        exec(statement)
    except (ImportError, AttributeError, zray.errors.UserError) as error:
        assert "Tune, Train, Data, Serve and RLlib are not provided" in str(error), statement
    else:
        raise AssertionError(statement)

assert not ray._private.worker.global_worker.connected
ray.init(address="local", num_cpus=1)
assert ray._private.worker.global_worker.mode == ray.worker.SCRIPT_MODE

from ray.experimental import internal_kv as kv
assert [kv._internal_kv_put("a1", value, False) for value in "xy"] == [False, True]
assert kv._internal_kv_get(b"a1") == b"x" and kv._internal_kv_get("a1", namespace=b"n") is None
kv._internal_kv_put("a2", b"z")
assert kv._internal_kv_list("a") == [b"a1", b"a2"]
assert kv._internal_kv_del("a", del_by_prefix=True) == 2 and not kv._internal_kv_exists("a1")

@ray.remote
class Idle:
    def ping(self): pass

actor = Idle.remote()
ray.get(actor.ping.remote())
while not ray.state.actors(actor_state_name="ALIVE"):  # The reply can overtake the state.
    time.sleep(0.01)
context = ray.get_runtime_context()
((actor_id, row),) = ray.state.actors(job_id=context.worker.current_job_id).items()
assert row["State"] == "ALIVE" and row["Address"]["NodeID"] == context.get_node_id()
assert ray.state.actors(actor_id) == row and not ray.state.actors(actor_state_name="DEAD")
assert ray.state.total_resources_per_node()[context.get_node_id()]["CPU"] == 1

group = ray.util.placement_group([{"CPU": 1}])
ray.get(group.ready())
row = ray._private.state.state.placement_group_table(group.id)
assert row["bundles_to_node_id"] == {0: context.get_node_id()}
from ray.util.collective.collective import broadcast
assert broadcast is ray.util.collective.collective.broadcast is zray.util.collective.broadcast
large = ray.put(bytes(2**23))
ray.get(ray.remote(num_cpus=0)(lambda value: None).remote(large))
assert large.hex() in ray.scripts.scripts.memory_summary(num_entries=1)
assert "for 1 objects" in ray.scripts.scripts.memory_summary(stats_only=True, num_entries=5)
importlib.reload(ray._private.runtime_env.packaging)
address = ray._private.worker.global_worker.gcs_client.address
assert zray.state.ask("nodes", address=address)[0]["NodeID"] == context.get_node_id()
assert isinstance(ray.exceptions.RpcError("lost"), ray.exceptions.RayError)
"""


@pytest.fixture
def alias(monkeypatch):
    monkeypatch.syspath_prepend(activation.DIRECTORY)


def settings(tmp_path, explicit=None, **environ):
    environ = VARIABLES | {"HOME": str(tmp_path)} | environ
    return config.resolve(explicit or {}, environ=environ, directory=str(tmp_path)).values


@pytest.mark.quick
@pytest.mark.usefixtures("own_nodes")
@pytest.mark.cluster
def test_each_shim_works_and_other_names_of_ray_libraries_are_explained(tmp_path):
    (tmp_path / "program.py").write_text(SHIMS)
    command = [sys.executable, "-m", "zray.cli", "run", "--as-ray", str(tmp_path / "program.py")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_ray_variables_become_settings_under_the_alias(alias, tmp_path):
    assert settings(tmp_path) == {
        "address": "zray://head:6380",
        "namespace": "team",
        "log_to_driver": False,
        "labels": {"zone": "a"},
        "num_cpus": 3,
        "resources": {"disk": 1},
    }
    assert settings(tmp_path, {"address": "auto"})["address"] == "zray://head:6380"
    assert settings(tmp_path, ZRAY_NAMESPACE="own")["namespace"] == "own"
    with pytest.raises(errors.OptionError, match="RAY_OVERRIDE_RESOURCES"):
        settings(tmp_path, RAY_OVERRIDE_RESOURCES="CPU=3")


def test_ray_variables_are_ignored_with_one_warning_without_the_alias(monkeypatch, tmp_path):
    assert not settings(tmp_path)
    monkeypatch.setenv("RAY_ADDRESS", "head:6380")
    monkeypatch.setattr(variables, "_has_warned", False)
    with pytest.warns(UserWarning, match="zray ignores RAY_ADDRESS=head:6380"):
        variables.warn_if_address_is_ignored(None)
    with warnings.catch_warnings(action="error"):
        variables.warn_if_address_is_ignored(None)


def test_doctor_says_which_package_ray_is(monkeypatch, tmp_path):
    def found(*path):
        with monkeypatch.context() as patch:
            patch.setattr(sys, "path", [*map(str, path), *standard_library])
            (finding,) = ray_findings()
        return finding.found

    standard_library = [entry for entry in sys.path if "site-packages" not in entry]
    (tmp_path / "ray.py").touch()
    (tmp_path / "ray-2.61.0.dist-info").mkdir()
    (tmp_path / "ray-2.61.0.dist-info/METADATA").write_text("Name: ray\nVersion: 2.61.0\n")
    assert found() == "not installed"
    assert found(tmp_path).startswith("the real Ray, version 2.61.0")
    assert found(activation.DIRECTORY, tmp_path).startswith(
        f"an alias of zray, as version {activation.RAY_VERSION}"
    )
