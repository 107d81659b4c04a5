"""A running node survives the cleanup of temporary files and the replacement of zray's files."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

import zray
from tests.cluster.nodes import Place
from tests.waiting import wait_until

UPGRADE = """
    import pathlib, sys, zray
    zray.init()
    for path in pathlib.Path(zray.__file__).parent.rglob("*.py"):
        path.write_text("raise TypeError('another release')")

    class Total:
        total = 0

        def __init__(self, _key):
            pass

        def add(self):
            self.total += 1
            return self.total

    assert zray.get(zray.KeyedActors(Total, name="lazy imports", shards=1)["a"].add.remote()) == 1
    task = zray.remote(runtime_env={"env_vars": {"TZ": "UTC-1"}})(lambda: "new interpreter")
    print(zray.get(task.remote(), timeout=60))
"""
BROKEN_START = """
    import pathlib, pytest, zray
    zray.init()
    pathlib.Path("sitecustomize.py").write_text(
        "import os, sys\\nif 'worker' in sys.orig_argv: os.write(2, b'bad library'); os._exit(3)"
    )
    task = zray.remote(lambda: "done")
    env = {"env_vars": {"PYTHONPATH": str(pathlib.Path.cwd())}}
    with pytest.raises(zray.errors.RuntimeEnvSetupError, match="bad library"):
        zray.get(task.options(runtime_env=env).remote(), timeout=60)
    print(zray.get(task.remote()))
"""


@pytest.mark.long
def test_a_node_and_its_driver_go_on_after_their_files_are_replaced(place: Place) -> None:
    site = place.folder / "site"
    shutil.copytree(Path(zray.__file__).parent, site / "zray")
    place.env["PYTHONPATH"] = str(site)
    place.start("--head", "--keys", "none", "--port", "0")
    assert "no longer" not in place.run("doctor").stdout
    try:
        assert place.drive(UPGRADE) == "new interpreter\n"
    finally:
        del place.env["PYTHONPATH"]
    assert "no longer those that the node" in place.run("doctor").stdout


@pytest.mark.long
def test_workers_that_die_in_a_new_interpreter_fail_only_their_task(place: Place) -> None:
    place.start()
    assert place.drive(BROKEN_START, folder="program").endswith("done\n")


@pytest.mark.skipif(not shutil.which("systemd-tmpfiles"), reason="needs systemd-tmpfiles")
def test_systemd_tmpfiles_skips_the_directory_of_a_running_node(place: Place) -> None:
    (place.folder / "tmp").mkdir()
    (old := place.folder / "tmp/old").touch()
    place.node = place.folder / "tmp/n"
    place.start()
    rule = f"e {old.parent} - - - 0\n"
    subprocess.run(["systemd-tmpfiles", "--clean", "-"], input=rule, text=True, check=True)
    assert not old.exists()
    assert place.run("status").returncode == 0


@pytest.mark.short_lease
@pytest.mark.long
def test_a_node_restarts_itself_after_its_files_are_replaced(place: Place) -> None:
    place.start("--head", "--keys", "none", "--port", "0")
    address = json.loads((place.node / "node.json").read_text())["address"].removeprefix("tcp://")
    site, directory = place.folder / "site", str(place.folder / "second")
    shutil.copytree(Path(zray.__file__).parent, site / "zray")
    options = ("--join", address, "--keys", "none", "--port", "0", "--resources", '{"second": 1}')
    assert not place.run(
        "start", "--dir", directory, *options, env={"PYTHONPATH": str(site)}
    ).stderr
    for path in site.rglob("*.py"):
        path.write_text("raise TypeError('another release')")
    node = place.node_process(directory)
    node.suspend()
    try:
        wait_until(lambda: "go on under this one" in (place.node / "node.log").read_text(), 60)
    finally:
        node.resume()
    program = """
        import zray
        zray.init()
        task = zray.remote(resources={"second": 1})(lambda: "done")
        print(zray.get(task.remote(), timeout=80))
    """
    assert place.drive(program).endswith("done\n")
