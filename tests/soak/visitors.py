"""The drivers, detached jobs, gateways and nodes that come and go during the soak test."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import msgpack
import numpy
import zmq

import zray
from tests.soak.service import NAMESPACE
from zray.testing import Cluster
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

VISITS = {}
"""As OPERATIONS. Each starts programs, so a round runs only one of them."""
_TIMEOUT_S = 120

PROGRAM = f"""
import dataclasses, os, sys, zray

@dataclasses.dataclass
class Note:
    text: str

@zray.remote
def add(ledger, note):
    return zray.get(ledger.add.remote(note))

zray.init(*sys.argv[2:], namespace={NAMESPACE!r})
ledger = zray.get_actor("ledger")
zray.get(ledger.add.remote(Note("from a driver")))
zray.get(add.remote(ledger, Note("from a task")))
zray.get(zray.get_actor("accounts")[0].read.remote())
open("output", "w").write("x" * 100_000)
if sys.argv[1] == "crash":
    os.kill(os.getpid(), 9)
"""


class SoakCluster(Cluster):
    """Gives every node after the third one key, as an autoscaler does."""

    def _issue_keys(self, *, is_head):
        if len(self._issued_keys) < 3:
            return super()._issue_keys(is_head=is_head)
        return self._issued_keys[-1]


def visit(function):
    VISITS[function.__name__.replace("_", " ")] = function
    return function


def run_program(service, *command, round_number):
    """Run a command in a new folder, which has PROGRAM and a file of its own."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "main.py").write_text(f"{PROGRAM}# {round_number}\n")
        Path(folder, "input").write_bytes(os.urandom(500_000))
        environment = os.environ | {"ZRAY_KEYS": service.cluster.keys}
        options = {"cwd": folder, "env": environment, "timeout": _TIMEOUT_S, "text": True}
        done = subprocess.run([sys.executable, *command], capture_output=True, **options)
    assert done.returncode == (-9 if "crash" in command else 0), done.stdout + done.stderr
    return done.stdout


def some_node(service, round_number):
    return service.cluster.nodes[round_number // len(VISITS) % 3]


@visit
def driver(service, round_number):
    directory = some_node(service, round_number).directory
    run_program(service, "main.py", "exit", directory, round_number=round_number)
    service.added += 2
    return 1


@visit
def killed_driver(service, round_number):
    directory = some_node(service, round_number).directory
    run_program(service, "main.py", "crash", directory, round_number=round_number)
    service.added += 2
    return 1


@visit
def remote_driver(service, round_number):
    address = f"zray://{some_node(service, round_number).address}"
    run_program(service, "main.py", "exit", address, round_number=round_number)
    service.added += 2
    return 1


@visit
def detached_job(service, round_number):
    node = ("--dir", some_node(service, round_number).directory)
    submit = ("-m", "zray.cli", "run", *node, "--detach", "main.py", "exit")
    job = run_program(service, *submit, round_number=round_number).strip()
    run_program(service, "-m", "zray.cli", "wait", *node, job, round_number=round_number)
    service.added += 2
    return 1


@visit
def gateway(service, round_number):
    directory = some_node(service, round_number).directory
    with tempfile.TemporaryDirectory() as folder, zmq.Context() as context:
        endpoint = f"ipc://{folder}/gateway"
        command = [sys.executable, "-m", "zray.cli", "gateway", "--dir", directory]
        command += ["--bind", endpoint, "--namespace", NAMESPACE, "--export", "ledger"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            try:
                for _client in range(5):
                    with context.socket(zmq.DEALER) as socket:
                        socket.linger, socket.rcvtimeo = 0, _TIMEOUT_S * 1000
                        socket.connect(endpoint)
                        socket.send_multipart([b"ZR1", b"1", b"ledger.add", msgpack.packb([])])
                        service.added += 1
                        assert msgpack.unpackb(socket.recv_multipart()[3]) == service.added
            finally:
                process.terminate()
    return 1


@zray.remote(recovery="state", survives="node", num_cpus=0, max_restarts=1)
class Guest:
    def __init__(self):
        self.count = 0

    def add(self):
        self.count += 1
        return self.count


@zray.remote(num_cpus=0)
def create_guest(ledger):
    """Create an actor and an object that belong to this node, and must outlive it."""
    zray.get(ledger.add.remote())
    guest = Guest.options(lifetime="detached").remote()
    zray.get(guest.add.remote())
    return guest, zray.put(numpy.ones(100_000))


def come_and_go(service, *, is_drained):
    cluster = service.cluster
    node = cluster.add_node()
    there = NodeAffinitySchedulingStrategy(node.node_id, soft=False)
    guest, array = zray.get(create_guest.options(scheduling_strategy=there).remote(service.ledger))
    service.added += 1
    assert zray.get(guest.add.remote()) == 2
    cluster.remove_node(node, graceful=is_drained)
    assert zray.get(guest.add.remote(), timeout=_TIMEOUT_S) == 3
    assert not is_drained or zray.get(array).sum() == 100_000
    zray.kill(guest)
    shutil.rmtree(node.directory, ignore_errors=True)
    return 1


@visit
def drained_node(service, _round_number):
    return come_and_go(service, is_drained=True)


@visit
def killed_node(service, _round_number):
    return come_and_go(service, is_drained=False)
