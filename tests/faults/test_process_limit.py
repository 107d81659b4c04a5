"""Tests nodes that can start no thread or process, because a job has used up their limit."""

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

import zray
from tests.leases import DEFAULT_LEASE_S
from tests.waiting import wait_until
from zray.brokers.gcs_client.process import GcsProcess
from zray.testing import Cluster
from zray.util import state

pytestmark = pytest.mark.slow

MIB = 1 << 20


@zray.remote(num_cpus=0, resources={"there": 1}, recovery="state", survives="node", durable=True)
class Echo:
    def echo(self, value):
        return value


def test_nodes_without_a_spare_thread_spill_transfer_and_replicate(faults, no_leaks):
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        cluster.add_node(object_store_memory=32 * MIB)
        cluster.add_node(resources={"there": 1})
        with zray.init(cluster.address):
            with faults.failing("thread", error=errno.EAGAIN, program="zray.brokers"):
                echo = Echo.options(name="echo", lifetime="detached").remote()
                values = [bytes([at]) * size for at, size in enumerate([MIB, *[6 * MIB] * 10])]
                refs = [zray.put(each) for each in values]
                for ref, value in zip(refs, values, strict=True):
                    assert zray.get(echo.echo.remote(ref), timeout=30) == value
                assert faults.failed
            assert [each["Alive"] for each in zray.nodes()] == [True, True]


def test_the_gcs_starts_once_a_process_is_free(tmp_path_factory, monkeypatch):
    popen = Mock(side_effect=[BlockingIOError(errno.EAGAIN, "no process is free"), Mock()])
    monkeypatch.setattr("subprocess.Popen", popen)
    options = {"bootstrap": True, "wait": False, "watch": Mock(), "unwatch": Mock()}
    gcs = GcsProcess(str(tmp_path_factory.mktemp("g")), node=bytes(8), address="", **options)
    for starts, now in enumerate((1.0, 60.0)):
        gcs.tick(now)
        assert gcs.starts == starts
    gcs.stop()


class Idle:
    pass


def test_status_why_and_the_log_name_the_limit(faults):
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        node = cluster.add_node(num_cpus=1)
        with zray.init(cluster.address):
            with faults.failing("fork", error=errno.EAGAIN, program="actors zygote"):
                late = zray.remote(runtime_env={"env_vars": {"A": "1"}})(lambda: 1).remote()
                wait_until(lambda: "ulimit -u" in str(state.ask("status")["problems"]))
                assert "ulimit -u" in str(state.why(late))
                actor = zray.remote(num_cpus=0, runtime_env={"env_vars": {"A": "2"}})(Idle).remote()
                wait_until(lambda: "ulimit -u" in str(state.why(actor)))
                assert "ulimit -u" in Path(node.directory, "node.log").read_text()
            assert zray.get(late, timeout=20) == 1
