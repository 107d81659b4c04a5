"""Tests `zray-node kill`."""

import json
import subprocess
from typing import Any

import pytest

import zray
from tests import probes
from tests.cluster.nodes import COMMAND

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


@zray.remote(num_cpus=0, max_restarts=1)
class _Target:
    def identify(self) -> tuple[str, int]:
        return str(zray.get_runtime_context().get_actor_id()), zray.fencing_token()


Target: Any = _Target


def kill(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [*COMMAND, "kill", *arguments, "--dir", probes.node_directory()]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_kill_ends_the_only_match_of_a_name_or_an_id() -> None:
    first, second = (Target.options(name="twin", namespace=each).remote() for each in "ab")
    (first_id, _), (second_id, _) = zray.get([first.identify.remote(), second.identify.remote()])
    for ambiguous in ("twin", first_id[:8]):
        done = kill(ambiguous)
        assert (done.returncode, first_id in done.stderr, second_id in done.stderr) == (2, 1, 1)

    assert first_id in kill("twin", "--namespace", "a").stdout
    assert zray.get(zray.watch(first), timeout=30).reason == "killed"
    done = kill(first_id)
    assert (done.returncode, "no living actor" in done.stderr) == (1, True)

    done = kill(second_id[:8].upper(), "--restart", "--json")
    assert json.loads(done.stdout)["restarts"] is True
    assert zray.get(second.identify.remote(), timeout=30) == (second_id, 2)
