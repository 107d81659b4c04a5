"""Tests the advice on Windows and macOS, which these tests imitate."""

import subprocess
import sys

import pytest

IMITATIONS = {
    "Windows": "sys.platform = 'win32'; sys.modules.update(fcntl=None, resource=None); del os.fork",
    "macOS": "sys.platform = 'darwin'; del select.epoll, os.eventfd",
}


def run(system, program):
    # The libraries are loaded first, because they would look for the other system's binaries.
    libraries = "asyncio, numpy, os, psutil, pytest, select, sys, sysconfig, zmq"
    prelude = f"import {libraries}; sysconfig.get_config_vars(); {IMITATIONS[system]}"
    command = [sys.executable, "-c", f"{prelude}\nimport zray\n{program}"]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.slow
@pytest.mark.parametrize("system", IMITATIONS)
def test_each_way_to_start_names_linux_and_a_remedy(system, tmp_path):
    done = run(
        system,
        f"""
import zray.pytest_plugin, zray.exceptions
assert not hasattr(zray, "__wrapped__")
for start in (
    lambda: zray.init("local"),
    lambda: zray.init({str(tmp_path)!r}),
    lambda: zray.remote(lambda: 1).remote(),
    lambda: zray.testing.Cluster().add_node(),
):
    with pytest.raises((ImportError, zray.errors.NodeStartError), match="needs Linux.*{system}"):
        start()
import runpy
sys.argv[1:] = ["start", "--dir", {str(tmp_path)!r}]
runpy.run_module("zray.cli", run_name="__main__")
""",
    )
    assert done.returncode
    assert "Traceback" not in done.stderr, done.stderr
    assert all(word in done.stderr for word in ("Linux", system, "container", "WSL"))
