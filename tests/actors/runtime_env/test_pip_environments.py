"""Tests when a pip environment is needed and how a failed install is handled."""

import fcntl
import os

import numpy
import pytest

from zray.actors.runtime_env import pip_environments
from zray.actors.runtime_env.setup_output import tail_of
from zray.errors import RuntimeEnvSetupError


@pytest.mark.parametrize(
    ("requirement", "is_there"),
    [
        ("numpy", True),
        (f"numpy=={numpy.__version__}", True),
        ("numpy==0.1", False),
        ("numpy>=1", False),  # The installer evaluates version ranges.
        ("no-such-package-of-test", False),
    ],
)
def test_installed_packages_need_no_environment(requirement, is_there):
    assert pip_environments.are_installed({"pip": {"packages": [requirement]}}) is is_there


def test_without_packages_there_is_nothing_to_install():
    assert pip_environments.are_installed({"working_dir": "files:ab:cd"})
    assert not pip_environments.are_installed({"pip": {"packages": ["numpy"], "check": True}})


class Failing(pip_environments.VirtualEnvironment):
    """An environment that counts its installs, which all fail."""

    installs = 0

    def _install(self, until):
        Failing.installs += 1
        raise RuntimeEnvSetupError("the index is away")


def test_a_waiter_does_not_repeat_an_install_that_just_failed(tmp_path, monkeypatch):
    environment = Failing({"pip": {"packages": ["x"]}}, str(tmp_path))
    flock = pip_environments.fcntl.flock
    monkeypatch.setattr(Failing, "installs", 0)

    def another_fails_first(descriptor, how):
        monkeypatch.setattr(pip_environments.fcntl, "flock", flock)
        with pytest.raises(RuntimeEnvSetupError):
            environment.acquire(1.0)
        flock(descriptor, how)

    monkeypatch.setattr(pip_environments.fcntl, "flock", another_fails_first)
    with pytest.raises(RuntimeEnvSetupError, match="the index is away"):
        environment.acquire(1.0)
    assert Failing.installs == 1
    with pytest.raises(RuntimeEnvSetupError):
        environment.acquire(1.0)  # A later request retries the install.
    assert Failing.installs == 2


def test_environments_are_stored_in_the_user_cache_or_the_node_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    home = pip_environments.cache_directory("node")
    assert home == str(tmp_path / "cache" / "zray" / "environments")
    assert os.stat(home).st_mode & 0o077 == 0
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    assert pip_environments.cache_directory("node") == os.path.join("node", "environments")


@pytest.mark.reaches("actors.runtime_env.pip_environments._UNUSED_S")
def test_only_an_old_environment_without_a_worker_is_removed(tmp_path):
    for name in ("old", "new", "used"):
        (tmp_path / name).mkdir()
        (tmp_path / f"{name}.lock").touch()
        if name != "new":
            os.utime(tmp_path / f"{name}.lock", (0, 0))
    with open(tmp_path / "used.lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        pip_environments._remove_unused(str(tmp_path))
    assert {each.name for each in tmp_path.iterdir() if each.is_dir()} == {"new", "used"}


@pytest.mark.reaches("actors.runtime_env.setup_output._OUTPUT_MAX", 8)
def test_an_error_quotes_the_end_of_a_long_output():
    assert [tail_of("no wheel"), tail_of("Collecting: no disk")] == ["no wheel", "…no disk"]
