"""Tests that voters with --bootstrap create one cluster, and never a second one."""

import json
import shutil

import pytest

from tests.netns.hosts import HOME, NODE_DIRECTORY, PORT, Host, Hosts
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(300)

JOIN = ",".join(f"{name}:{PORT}" for name in "abc")
KV = "import zray; zray.init('auto'); from zray.util import kv; print(kv.{})"


def start(*voters: Host) -> str:
    options = ("--bootstrap", "--join", JOIN, "--host", "0.0.0.0", "--grace-s", "300")
    programs = [each.spawn_node(*options, "--advertise", each.name) for each in voters]
    return "\n".join(each.wait() for each in programs)


def lose_disk(host: Host) -> None:
    host.reboot()
    shutil.rmtree(host.path(NODE_DIRECTORY))
    host.path(f"{HOME}/.zray/cluster/voters.json").unlink(missing_ok=True)


def await_three_voters(host: Host) -> None:
    def has_three() -> bool:
        rows = json.loads(host.run("zray-node gcs --json >rows || echo [] >rows; cat rows"))
        return [row["role"] != "learner" and row["silent_s"] < 1 for row in rows] == [True] * 3

    wait_until(has_three, 90)


@pytest.fixture
def three(hosts: Hosts) -> list[Host]:
    first, *others = (hosts.add(name) for name in "abc")
    hosts.publish_names()
    first.run("zray-node keygen")
    for each in others:
        shutil.copytree(first.path(f"{HOME}/.zray"), each.path(f"{HOME}/.zray"))
    start(*hosts.all)
    await_three_voters(first)
    first.python(KV.format("put('key', b'kept')")).wait()
    return hosts.all


def test_the_first_voter_loses_its_disk_while_the_others_are_down(hosts: Hosts, three):
    a, b, c = three
    b.reboot()
    c.reboot()
    lose_disk(a)
    a.write("/etc/hosts", "127.0.0.1 localhost\n")
    assert f"has no tables, and waits for b:{PORT}, c:{PORT}" in start(a)
    hosts.publish_names()
    start(b, c)
    await_three_voters(a)
    b.power_off()  # The quorum now needs the new vote.
    assert a.python(KV.format("get('key')")).wait() == "b'kept'"


@pytest.mark.long
def test_two_empty_voters_wait_until_the_tables_of_the_third_are_recovered(three):
    a, b, c = three
    c.reboot()
    lose_disk(a)
    lose_disk(b)
    assert f"waits for c:{PORT}." in start(a, b)
    start(c)
    wait_until(lambda: "gcs recover" in a.node_log(), 30)
    for each in three:
        each.reboot()
    c.run("zray-node", "gcs", "recover", NODE_DIRECTORY)
    start(a, b, c)
    await_three_voters(a)
    assert a.python(KV.format("get('key')")).wait() == "b'kept'"


@pytest.mark.parametrize("has_quorum", [True, pytest.param(False, marks=pytest.mark.long)])
def test_no_voter_follows_a_plain_head_that_has_lost_its_disk(three, has_quorum):
    a, b, c = three
    if not has_quorum:
        c.power_off()
    lose_disk(a)
    a.spawn_node("--head", "--host", "0.0.0.0", "--advertise", "a").wait(check=False)
    if has_quorum:
        wait_until(lambda: "a second cluster" in a.node_log() and not a.daemons(), 30)
        assert b.python(KV.format("get('key')")).wait() == "b'kept'"
        shutil.rmtree(a.path(f"{NODE_DIRECTORY}/cluster-gcs"))
        a.spawn_node(
            "--join", f"b:{PORT}", "--voter", "--host", "0.0.0.0", "--advertise", "a"
        ).wait()
        await_three_voters(a)
    else:
        wait_until(lambda: "gcs recover" in b.node_log() and not b.daemons(), 60)
        a.power_off()
        shutil.rmtree(b.path(NODE_DIRECTORY))
        assert "creates a new, empty cluster" in b.spawn_node("--head").wait()
