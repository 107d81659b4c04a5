"""Unmodified libraries that import Ray, run with `zray-node run --as-ray`."""

import importlib.util
import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

NO_TELEMETRY = {
    "DO_NOT_TRACK": "1",
    "SCARF_NO_ANALYTICS": "true",
    "DAFT_ANALYTICS_ENABLED": "0",
    "HAMILTON_TELEMETRY_ENABLED": "false",
}
PROGRAMS = {
    "daft": """
import daft
daft.set_runner_ray()
frame = daft.from_pydict({"key": [0, 1, 0, 1], "x": [1, 2, 3, 4]}).into_partitions(2)
assert frame.groupby("key").sum("x").sort("key").to_pydict()["x"] == [4, 6]
""",
    "hamilton": """
from hamilton import base, driver
from hamilton.plugins.h_ray import RayGraphAdapter
def pid(offset: int) -> int:
    return os.getpid() + offset
graph = driver.Driver({}, sys.modules[__name__], adapter=RayGraphAdapter(base.DictResult()))
assert graph.execute(["pid"], inputs={"offset": 0})["pid"] != os.getpid()
""",
    "unidist": """
os.environ["UNIDIST_BACKEND"] = "ray"
import unidist
unidist.init()
assert unidist.get(unidist.remote(lambda: os.getpid()).remote()) != os.getpid()
""",
}


@pytest.mark.parametrize("library", PROGRAMS)
def test_a_library_runs_under_the_alias(library, tmp_path):
    if importlib.util.find_spec(library) is None:
        report = pytest.fail if os.environ.get("CI") else pytest.skip
        report("run: pip install --no-deps -r tests/libraries/requirements.txt")
    program = tmp_path / "program.py"
    program.write_text("import os, sys, ray\nray.init(num_cpus=2)\n" + PROGRAMS[library])
    done = subprocess.run(
        [sys.executable, "-m", "zray.cli", "run", "--as-ray", "--embedded", str(program)],
        env=os.environ | NO_TELEMETRY,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
