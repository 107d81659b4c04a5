"""Tests what a node on another host does while it cannot reach the GCS."""

import time

import pytest

from tests.netns.hosts import Hosts
from tests.waiting import wait_until

OUTAGE_S = 5.0
PRELUDE = """
    import socket, zray
    from concurrent.futures import ThreadPoolExecutor, wait
    from zray.util import get_placement_group, kv, placement_group, placement_group_table
    zray.init("auto", namespace="test")

    @zray.remote(num_cpus=0)
    class Owner:
        def host(self):
            return socket.gethostname()

    def owner():
        actor = Owner.options(name="owner", lifetime="detached", get_if_exists=True).remote()
        return zray.get(actor.host.remote())
"""
REQUESTS = {
    "owner()": "head",
    "zray.get(zray.get_actor('owner').host.remote())": "head",
    "zray.util.list_named_actors()": "['owner']",
    "[kv.put('lock', b'second', overwrite=False), kv.get('lock')][1]": "b'first'",
    "get_placement_group('group').bundle_count": "1",
    "len(placement_group_table())": "1",
}


def test_a_node_that_restarts_during_a_partition_waits_for_the_clusters_tables(hosts: Hosts):
    head, worker = hosts.add("head"), hosts.add("worker")
    head.start_head("--lease-s", "2", "--grace-s", "1")
    head.python(f"""{PRELUDE}
    owner()
    kv.put("lock", b"first")
    placement_group([{{"head": 1}}], name="group", lifetime="detached")
    """).wait()
    worker.join(head)
    before = worker.node_id()
    head.firewall("drop")
    wait_until(lambda: worker.node_id() not in ("", before), 30)
    programs = {
        request: worker.python(f"""{PRELUDE}
    answer = ThreadPoolExecutor().submit(lambda: {request})
    print("answered" if wait([answer], 0.5).done else "waiting")
    print(answer.result())
    """)
        for request in REQUESTS
    }
    for program in programs.values():
        program.expect("waiting")
    head.firewall()
    assert {key: each.wait().splitlines()[-1] for key, each in programs.items()} == REQUESTS


@pytest.mark.long
def test_an_outage_of_five_seconds_ends_no_actor_with_the_default_lease(hosts: Hosts):
    head, worker = hosts.add("head"), hosts.add("worker", rtt_ms=20)
    head.start_head()
    worker.join(head)
    source = """
        import zray
        zray.init("auto")

        @zray.remote(num_cpus=0)
        class Counter:
            count = 0

            def add(self):
                self.count += 1
                return self.count

        counters = [Counter.options(resources={host: 1}).remote() for host in ("head", "worker")]
        for _ in range(3):
            input(zray.get([each.add.remote() for each in counters]))
    """
    programs = [head.python(source), worker.python(source)]
    for program in programs:
        program.expect("[1, 1]")
    for host in head, worker:
        host.firewall("drop")
    for program in programs:
        program.send("\n")
    time.sleep(OUTAGE_S)
    for host in head, worker:
        host.firewall()
    for program in programs:
        program.expect("[3, 3]")
