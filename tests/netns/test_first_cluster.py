"""Runs the commands with which the README and the manual start a cluster, as they are written.

The hosts have the addresses of those pages. They have no sshd, so `ssh` and `scp` are stand-ins
that work in the other host's home directory.
"""

import re

import pytest

from tests.house.sources import ROOT
from tests.house.test_readme import HEAD, README, cluster_commands, programs
from tests.netns.hosts import HOME, Host, Hosts

WORKER, LAPTOP = "10.0.0.8", "10.0.0.9"
STAND_INS = {
    "ssh": 'cd "$HOME/homes/$1" && shift && exec sh -c "$*"',
    "scp": 'exec cp "$1" "$2" "$HOME/homes/${3%%:*}/${3#*:}"',
}
ON_EVERY_NODE = """
import socket
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

hostname = zray.remote(lambda: socket.gethostname())
places = [NodeAffinitySchedulingStrategy(node["NodeID"], soft=False) for node in zray.nodes()]
print(sorted(zray.get([hostname.options(scheduling_strategy=each).remote() for each in places])))
"""


@pytest.fixture
def machines(hosts: Hosts) -> tuple[Host, Host, Host]:
    worker, laptop = hosts.add("worker", address=WORKER), hosts.add("laptop", address=LAPTOP)
    homes = {each.address: each.path(HOME) for each in (worker, laptop)}
    head = hosts.add("head", address=HEAD, shared=homes.values())
    head.path(f"{HOME}/homes").mkdir()
    for address, home in homes.items():
        head.path(f"{HOME}/homes/{address}").symlink_to(home)
    for name, script in STAND_INS.items():
        head.write(f"{HOME}/bin/{name}", f"#!/bin/sh\n{script}\n")
        head.path(f"{HOME}/bin/{name}").chmod(0o755)
    head.env["PATH"] = f"{HOME}/bin:{head.env['PATH']}"
    return head, worker, laptop


@pytest.mark.mandatory
def test_the_cluster_of_the_readme_runs_its_program_from_every_host(
    machines: tuple[Host, Host, Host],
):
    head, worker, laptop = machines
    for block in cluster_commands():
        for command in block:
            (worker if "--join" in command else head).run(command)
    (program, expected), *_ = programs(README)
    (connect,) = re.findall(r'`(zray\.init\("zray://.*?"\))`', README.read_text())
    for host, first_line in ((head, ""), (worker, ""), (laptop, f"import zray; {connect}")):
        output = host.python(f"{first_line}\n{program}{ON_EVERY_NODE}").wait()
        assert output == f"{expected}['head', 'worker']"


def test_the_steps_of_the_manual_start_and_stop_two_nodes(machines: tuple[Host, Host, Host]):
    head, worker, _laptop = machines
    page = (ROOT / "docs/operate/cluster.md").read_text()
    section = page.partition("## Start the nodes")[2].partition("\n## ")[0]
    *_, status_and_stop = (
        (worker if "--join" in block else head).run(block)
        for block in re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    )
    assert HEAD in status_and_stop
    assert WORKER in status_and_stop
