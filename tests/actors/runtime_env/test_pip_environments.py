"""Environments of packages: when one is needed, and what becomes of a failed install."""

import os

import numpy
import pytest

from zray.actors.runtime_env import pip_environments
from zray.errors import RuntimeEnvSetupError


@pytest.mark.parametrize(
    ("requirement", "is_there"),
    [
        ("numpy", True),
        (f"numpy=={numpy.__version__}", True),
        ("numpy==0.1", False),
        ("numpy>=1", False),  # The installer judges that, and finds it satisfied.
        ("no-such-package-of-test", False),
    ],
)
def test_what_the_node_has_needs_no_environment(requirement, is_there):
    assert pip_environments.are_installed({"pip": {"packages": [requirement]}}) is is_there


def test_without_packages_there_is_nothing_to_install():
    assert pip_environments.are_installed({"working_dir": "files:ab:cd"})
    assert not pip_environments.are_installed({"pip": {"packages": ["numpy"], "check": True}})


class Failing(pip_environments.VirtualEnvironment):
    """One whose install fails, and is counted."""

    installs = 0

    def _install(self, until):
        Failing.installs += 1
        raise RuntimeEnvSetupError("the index is away")


def test_who_has_waited_for_an_install_that_failed_does_not_try_it_again(tmp_path, monkeypatch):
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
        environment.acquire(1.0)  # Who asks later has it tried anew.
    assert Failing.installs == 2


def test_environments_lie_in_the_cache_or_with_the_node(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    home = pip_environments.cache_directory("node")
    assert home == str(tmp_path / "cache" / "zray" / "environments")
    assert os.stat(home).st_mode & 0o077 == 0
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    assert pip_environments.cache_directory("node") == os.path.join("node", "environments")
