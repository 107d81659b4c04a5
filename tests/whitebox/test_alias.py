"""`import ray` under the alias: in drivers, workers and subprocesses, and with pip."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import zray
from tests.leases import DEFAULT_LEASE_S
from zray.launch import node_address
from zray.testing import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

CHECK = """
import importlib.util, subprocess, sys, pytest, zray
def check():
    import ray, ray.util.queue, zray.util.queue
    assert ray.util.queue is zray.util.queue and not ray.util.client.ray.is_connected()
    assert importlib.util.find_spec("ray.tune") is None
    with pytest.raises(ModuleNotFoundError, match="RLlib are not provided"):
        from ray import tune
    subprocess.run([sys.executable, "-c", "import ray; ray.fencing_token"], check=True)
    assert ray.__file__.startswith(zray.__path__[0])
    return zray.__path__[0]
"""


def python(folder, *arguments, executable=sys.executable, **variables):
    environ = {name: value for name, value in os.environ.items() if name != "ZRAY_ADDRESS"}
    return subprocess.run(
        [executable, *arguments],
        cwd=folder,
        env=environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )


def test_the_alias_reaches_a_second_node_and_only_its_own_job(tmp_path, monkeypatch):
    library = tmp_path / "library"
    shutil.copytree(zray.__path__[0], library / "zray")
    (library / "ray.py").write_text("IS_REAL = True")
    (tmp_path / "aliased.py").write_text(
        CHECK + "zray.init(); assert len(zray.nodes()) == 2\n"
        "assert check() != zray.get(zray.remote(check).remote())"
    )
    late = CHECK + "zray.init(); zray.install_as_ray(); zray.get(zray.remote(check).remote())"
    plain = """
import pytest, ray, zray
zray.init()
assert zray.get(zray.remote(lambda: __import__("ray").IS_REAL).remote())
pytest.raises(zray.errors.UserError, zray.install_as_ray)
"""
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        address = str(cluster.add_node(num_cpus=0).directory)
        cluster.add_node(num_cpus=1)
        (tmp_path / "run").mkdir()
        with monkeypatch.context() as patch:
            patch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "run"))
            node_address.register(address)  # `zray-node start` does the same.
        as_ray = ["-m", "zray.cli", "run", "--as-ray", "aliased.py"]
        for arguments, variables in (
            (as_ray, {"XDG_RUNTIME_DIR": str(tmp_path / "run")}),
            (as_ray, {"RAY_ADDRESS": address}),
            (["-c", late], {"ZRAY_ADDRESS": address}),
            (["-c", plain], {"ZRAY_ADDRESS": address, "RAY_ADDRESS": "auto"}),
        ):
            done = python(tmp_path, *arguments, PYTHONPATH=str(library), **variables)
            assert done.returncode == 0, done.stderr
    assert done.stderr.count("zray ignores RAY_ADDRESS") == 1


def test_pip_accepts_the_installed_alias_and_the_real_ray_is_left_alone(tmp_path):
    python(tmp_path, "-m", "venv", "--without-pip", "env")
    (site,) = tmp_path.glob("env/lib/*/site-packages")
    root = Path(zray.__path__[0]).parent
    (site / "outer.pth").write_text(f"{root}\n{sysconfig.get_path('purelib')}\n")

    def run(*arguments):
        return python(tmp_path, *arguments, executable=str(tmp_path / "env/bin/python"))

    assert run("-m", "zray.cli", "alias", "install", "--ray-version", "2.58.0").returncode == 0
    assert run("-m", "pip", "install", "--no-index", "ray[default]==2.58.0").returncode == 0
    assert run("-c", "import ray; ray.get; print(ray.__version__)").stdout == "2.58.0\n"
    command = tmp_path / "env/bin/ray"
    assert python(tmp_path, "--version", executable=command).stdout == "ray, version 2.58.0\n"
    assert "../../../bin/ray," in (site / "ray-2.58.0.dist-info/RECORD").read_text()
    assert run("-m", "zray.cli", "alias", "remove").returncode == 0
    assert not command.exists()
    command.write_text("real")
    assert "may belong to the real Ray" in run("-m", "zray.cli", "alias", "install").stderr
    assert run("-m", "zray.cli", "alias", "remove").returncode == 0
    assert command.read_text() == "real"
    assert not list(site.glob("ray*"))
    (site / "ray").mkdir()
    (site / "ray/__init__.py").write_text("IS_REAL = True")
    for command in ("install", "remove"):
        assert "the real Ray is installed" in run("-m", "zray.cli", "alias", command).stderr
