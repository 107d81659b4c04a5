"""The tests of tests/cluster/test_platforms.py that need zray's internals."""

import json

import pytest

import zray
from tests.cluster.test_platforms import run
from tests.tiers import sweep

BREAK_WORKERS = """
import sys
if "zygote" in sys.orig_argv:
    from zray.actors.runtime_env import thread_limits
    from zray.actors.tasks import task_executor

    def broken(*_arguments):
        raise OSError("broken between tasks")

    {method} = broken
"""
PRINT_ERRORS = """
import zray
zray.init(num_cpus=1)
refs = [zray.remote(max_retries=retries)(lambda: 0).remote() for retries in (0, 1)]
for ref in refs:
    try:
        zray.get(ref, timeout=40)
    except Exception as error:
        assert "broken between tasks" in str(error), error
        print(isinstance(error, {kind}))
"""


@pytest.mark.parametrize(
    ("method", "kind"),
    sweep(
        [
            ("thread_limits.ThreadLimits.apply", "OSError"),
            ("task_executor.TaskExecutor.run", "zray.exceptions.WorkerCrashedError"),
        ],
        in_ci=1,
        rows=True,
    ),
)
def test_an_error_between_two_tasks_fails_a_task_with_that_error(place, method, kind):
    out = run(place, PRINT_ERRORS.format(kind=kind), startup=BREAK_WORKERS.format(method=method))
    assert out == "True\nTrue\n"


@pytest.mark.long
def test_a_node_of_the_previous_release_is_reported_and_can_be_stopped(place):
    other_protocol = """
        import zray.protocol.limits as limits
        limits.OLDEST_PROTOCOL_VERSION = limits.PROTOCOL_VERSION = 2
    """
    site = place.program(other_protocol, "sitecustomize.py", "site").parent
    node = ["--dir", str(place.node)]
    started = place.run("start", *node, "--num-cpus", "1", env={"PYTHONPATH": str(site)})
    assert started.returncode == 0, started.stderr
    report = json.loads((place.node / "node.json").read_text())
    del report["release"], report["protocol"]  # Release 0.1.0 wrote neither.
    (place.node / "node.json").write_text(json.dumps(report))

    mismatch = f"runs zray 0.1.0, and this is zray {zray.__version__}"
    assert mismatch in place.run("status", *node).stderr
    with pytest.raises(zray.exceptions.NodeStartError, match=mismatch):
        zray.init(address=str(place.node))

    assert place.run("stop", *node).returncode == 0
    assert not place.processes()
    assert "has ended: signal SIGTERM" in (place.node / "node.log").read_text()
