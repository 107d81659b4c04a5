"""Tests `zray-node start` under the conditions of a container."""

import psutil

from tests.netns.hosts import HOME, PORT, Hosts
from tests.waiting import wait_until


def test_a_node_starts_without_a_writable_temporary_directory(hosts: Hosts):
    pod = hosts.add("pod")
    del pod.env["XDG_RUNTIME_DIR"]
    pod.run("for each in /tmp /var/tmp /home; do mount -o remount,bind,ro $each; done")
    assert "need --dir to find" in pod.start_head("--dir", "/run/node", "--keys", "/run/keys")
    task = "zray.remote(lambda: 7).remote()"
    assert pod.python(f"import zray; zray.init('/run/node'); print(zray.get({task}))").wait() == "7"
    pod.run("zray-node status --dir /run/node; zray-node stop --dir /run/node")


def test_an_ephemeral_node_reuses_only_the_directory_of_a_dead_ephemeral_node(hosts: Hosts):
    head, pod = hosts.add("head"), hosts.add("pod")
    head.start_head()
    pod.install_key(head)
    options = ("--ephemeral", "--join", f"{head.address}:{PORT}")
    for _life in range(2):
        pod.spawn_node(*options).expect("A node runs")
        pod.spawn_node(*options).expect("--ephemeral would delete it")
        pod.reboot()
    pod.join(head)
    pod.reboot()
    pod.spawn_node(*options).expect("--ephemeral would delete it")


def test_a_node_joins_although_the_first_name_does_not_resolve(hosts: Hosts):
    head, pod = hosts.add("head"), hosts.add("pod")
    head.start_head()
    pod.install_key(head)
    output = pod.spawn_node("--join", f"evicted:{PORT},{head.address}:{PORT}").wait()
    assert "Its cluster has 2 nodes" in output


def test_the_first_process_of_a_container_reaps_orphans(hosts: Hosts):
    start = f"zray-node start --block --num-cpus 1 --dir {HOME}/node"
    container = hosts.add("pod").spawn(
        f"exec unshare --pid --fork --mount-proc sh -c '(sleep infinity &); exec {start}'"
    )
    container.expect("A node runs")
    processes = psutil.Process(container.process.pid).children(recursive=True)
    (orphan,) = (each for each in processes if each.name() == "sleep")
    first = psutil.Process(orphan.ppid())
    orphan.kill()
    wait_until(lambda: not orphan.is_running(), 10)
    first.terminate()
    container.wait()
