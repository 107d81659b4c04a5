"""Tests what a node on another host does while it cannot reach the GCS."""

from __future__ import annotations

from tests.netns.hosts import Hosts
from tests.waiting import wait_until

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
