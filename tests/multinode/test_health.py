"""What `status --check` reports about nodes that leave, and a node's limit on open files."""

import resource

import zray
from tests.waiting import wait_until


def test_only_a_node_that_fails_is_a_problem(cluster, place):
    head, stopped, drained, killed = (cluster.add_node() for _ in range(4))
    check = ("status", "--check", "--dir", head.directory)
    place.run("stop", "--dir", stopped.directory).check_returncode()
    place.run("drain", drained.node_id, "--dir", head.directory).check_returncode()
    done = place.run(*check)
    assert done.returncode == 0, done.stdout
    cluster.kill_node(killed)
    wait_until(lambda: f"{killed.node_id} was lost" in place.run(*check, "--json").stdout, 30)


def test_a_node_raises_its_soft_file_limit_and_its_workers_do_not(cluster):
    files = resource.RLIMIT_NOFILE
    soft, hard = resource.getrlimit(files)
    resource.setrlimit(files, (500, hard))
    try:
        node = cluster.add_node()
    finally:
        resource.setrlimit(files, (soft, hard))
    assert resource.prlimit(node.pid, files) == (hard, hard)
    with zray.init(cluster.address):
        assert zray.get(zray.remote(lambda: resource.getrlimit(files)).remote()) == (500, hard)
