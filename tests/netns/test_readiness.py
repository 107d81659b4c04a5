"""Runs `zray-node status --ready` on a new node, while a slow link delays its copies."""

from pathlib import Path

import pytest

from tests import last_release
from tests.netns.hosts import NODE_DIRECTORY, Host, Hosts
from tests.waiting import wait_until

LARGE_JOURNAL = """
    import os, zray

    @zray.remote(recovery="state", survives="node", lifetime="detached", max_restarts=-1)
    class Blob:
        def fill(self):
            self.data = os.urandom(60 << 20)

    zray.get(Blob.options(name="blob").remote().fill.remote())
"""


def readiness(host: Host) -> tuple[int | None, str]:
    command = host.spawn("zray-node", "status", "--ready", "--dir", NODE_DIRECTORY)
    output = command.wait(check=False)
    print(output)  # pytest shows the reasons after a failure.
    return command.returncode, output


@pytest.mark.parametrize("is_mixed", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_node_is_ready_only_after_a_journal_has_its_second_copy(
    hosts: Hosts, tmp_path: Path, is_mixed: bool
):
    first, former = hosts.add("first", shared=[tmp_path]), hosts.add("former")
    second = hosts.add("second", mbit=16)
    if is_mixed:
        first.env["PATH"] = f"{last_release.install(tmp_path)}:{first.env['PATH']}"
    first.start_head()
    former.join(first)
    first.python(LARGE_JOURNAL).wait()
    former.run("zray-node", "drain", "self", "--dir", NODE_DIRECTORY)
    if not is_mixed:
        wait_until(lambda: readiness(first) == (0, "ready"), 30)  # One node has only one copy.
    second.join(first, "--voter")
    wait_until(lambda: "fewer than two copies" in readiness(second)[1], 30)
    assert readiness(second)[0] == 4
    second.shape()
    wait_until(lambda: readiness(second) == (0, "ready"), 60)
    assert "fewer than two" not in first.run("zray-node", "status", "--dir", NODE_DIRECTORY)


@pytest.mark.long
def test_a_voter_that_is_down_for_good_does_not_keep_a_restarted_one_unready(hosts: Hosts):
    first, second, third = map(hosts.add, ("first", "second", "third"))
    first.start_head()
    second.join(first, "--voter")
    third.join(first, "--voter")
    first.python(LARGE_JOURNAL).wait()
    third.power_off()
    second.reboot()
    second.join(first, "--voter")
    wait_until(lambda: readiness(second) == (0, "ready"), 90)
