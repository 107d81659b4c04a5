"""Tests the waits and warnings of a sender's exit. tests/chaos/messages.py tests the delivery."""

import json
import re
import signal

import pytest

import zray
from tests.cluster.nodes import line_of
from tests.waiting import wait_until
from zray.util import state

SENDER = """
import os, sys, time
import zray

zray.init(namespace="handover")
log = zray.get_actor("log")

@zray.remote(num_cpus=0)
def late(gate):
    while not os.path.exists(gate):
        time.sleep(0.01)
    return "late"
"""
SERVICE = """
import os, sys, time, zray

class Log:
    lines = []
    def add(self, line): self.lines.append(line)
    def read(self): return self.lines

embedded = zray.embed(namespace="handover")
embedded.serve("log", Log())
print("ready", flush=True)
sys.stdin.readline()
embedded.run()
"""


@zray.remote(lifetime="detached", name="log", num_cpus=0)
class Log:
    def __init__(self):
        self.lines = []

    def add(self, line):
        self.lines.append(line)

    def add_refs(self, refs):
        self.lines += zray.get(refs)

    def fail(self, text="nobody is left to read this"):
        raise type(text, (KeyError,), {})(text)  # Each is a new kind, which is not just counted.

    def wait_for(self, gate):
        wait_until(gate.exists, 120)

    def read(self):
        return self.lines


@pytest.fixture
def session(place):
    place.start()
    with zray.init(str(place.node), namespace="handover"):
        yield place


def run(place, text, *arguments):
    """Run a sender to its end, and return its stderr."""
    child = place.launch(SENDER + text, *map(str, arguments))
    _out, err = child.communicate(timeout=60)
    assert child.returncode == 0, err
    return err


def await_lines(log, expected):
    wait_until(lambda: len(zray.get(log.read.remote(), timeout=60)) >= len(expected))
    assert zray.get(log.read.remote()) == expected


def lost():
    return sum(row["count"] for row in state.list_errors() if row["kind"] == "CALLS_LOST")


def error_line(child, text):
    while text not in (line := child.stderr.readline()):
        assert line, f"the program has exited without the text {text!r}"
    return line


def test_an_exit_waits_for_an_argument_and_says_why(session):
    log, gate = Log.remote(), session.folder / "gate"
    text = "log.add.remote(late.remote(sys.argv[1])); log.add.remote('next')"
    child = session.launch(SENDER + text, str(gate))
    line = error_line(child, "the exit waits")
    assert "2 calls to actor 'log', because an argument is still being computed" in line
    assert "Ctrl-C" in line
    gate.touch()
    assert child.communicate(timeout=60) == ("", "")
    await_lines(log, ["late", "next"])
    assert lost() == 0


def test_ctrl_c_ends_the_wait_of_an_exit_and_a_warning_counts_the_calls(session):
    log = Log.remote()
    text = "log.add.remote('first'); log.add.remote(late.remote('never')); log.add.remote('next')"
    child = session.launch(SENDER + text)
    error_line(child, "the exit waits")
    child.send_signal(signal.SIGINT)
    assert "2 calls to actor 'log' may be lost" in error_line(child, "may be lost")
    assert "Traceback" not in child.communicate(timeout=20)[1]
    await_lines(log, ["first"])
    assert wait_until(lost) == 2


@pytest.mark.slow
def test_the_wait_of_an_exit_is_bounded(session):
    Log.remote()
    err = run(session, "log.add.remote(late.remote('never'))")
    assert "1 calls to actor 'log' may be lost: an argument is still being computed" in err


@pytest.mark.quick
def test_references_inside_an_argument_outlive_their_sender(session):
    log, gate = Log.remote(), session.folder / "gate"
    log.wait_for.remote(gate)
    assert not run(session, "log.add_refs.remote([zray.put('small'), zray.put('x' * 10**6)])")
    gate.touch()
    await_lines(log, ["small", "x" * 10**6])
    wait_until(lambda: not state.list_objects())


def test_the_node_keeps_calls_to_an_actor_that_cannot_start_yet(session):
    blocker = Log.options(name="blocker", num_cpus=zray.cluster_resources()["CPU"]).remote()
    zray.get(blocker.read.remote())
    log = Log.options(num_cpus=1).remote()
    err = run(session, "for each in range(3): log.add.remote(each)")
    assert "actor 'log' has no worker yet. The node keeps 3 calls" in err
    zray.kill(blocker)
    await_lines(log, [0, 1, 2])


def test_a_node_that_stops_counts_the_calls_that_it_keeps(place):
    place.start()
    with zray.init(str(place.node), namespace="handover"):
        log = Log.options(num_cpus=zray.cluster_resources()["CPU"], name="blocker").remote()
        zray.get(log.read.remote())
        Log.options(num_cpus=1).remote()
    run(place, "for each in range(5): log.add.remote(each)")
    place.run("stop", "--dir", str(place.node))
    assert "Log.add: 5 calls" in (place.node / "node.log").read_text()


def test_the_next_node_counts_the_calls_that_a_killed_one_has_kept(place):
    place.start()
    with zray.init(str(place.node), namespace="handover"):
        Log.remote().wait_for.remote(place.folder / "never")
    run(place, "for each in range(5): log.add.remote(each)")
    assert json.loads((place.node / "kept-calls.json").read_text()) == {"format": 1, "calls": 6}
    place.node_process(str(place.node)).kill()
    place.await_no_process()
    place.start()
    with zray.init(str(place.node)):
        assert lost() == 6
    assert "up to 6 calls" in (place.node / "node.log").read_text()
    assert not (place.node / "kept-calls.json").exists()


def test_a_warning_counts_the_one_way_calls_that_are_pending_when_the_node_dies(session):
    log = Log.remote()
    zray.get(log.read.remote())  # If the actor started late, the child's calls could come first.
    log.wait_for.remote(session.folder / "never")
    text = """
for each in range(7): log.add.remote(each)
held = log.add.remote("held")
print("sent", flush=True)
try:
    zray.get(held)
except zray.exceptions.NodeDiedError:
    pass
"""
    child = session.launch(SENDER + text)
    assert line_of(child) == "sent"
    session.node_process(str(session.node)).kill()
    assert "7 one-way calls to actor 'log' may be lost" in child.communicate(timeout=60)[1]


@pytest.mark.parametrize("cause", ["max_in_flight", "node"])
def test_an_embedding_program_counts_its_refused_one_way_calls(session, cause):
    Log.remote().wait_for.remote(session.folder / "never")
    text = """
import select, sys, zray

embedded = zray.embed("auto", namespace="handover", reconnect=True, max_in_flight=1)
log = zray.get_actor("log")
first = log.add.remote("first")
print("ready", flush=True)
while sys.argv[1] == "node" and embedded.is_connected:
    select.select([embedded], [], [], 0.1)
    embedded.process()
embedded.process()
for each in range(50):
    log.add.remote(each)
    assert log.add.remote("retrieved").exception()
"""
    child = session.launch(text, cause)
    assert line_of(child) == "ready"
    if cause == "node":
        session.node_process(str(session.node)).kill()
    err = child.communicate(timeout=60)[1]
    assert err.count("unhandled error") == 1, err
    assert sum(map(int, re.findall(r"and (\d+) more like it", err))) == 49, err


def test_the_error_of_a_last_call_reaches_a_log_whenever_its_reply_arrives(session):
    log, workers = Log.remote(), session.node / "workers.log"
    zray.get(log.read.remote())
    for each in range(6):
        printed = run(session, f"zray.get(log.read.remote()); log.fail.remote('number {each}')")
        if f"number {each}" not in printed:
            wait_until(
                lambda each=each: workers.exists() and f"number {each}" in workers.read_text()
            )


def test_a_warning_counts_the_timers_that_end_with_their_program(session):
    Log.remote()
    text = """
for each in range(3): log.add.options(after=3600).remote(each)
log.add.options(every=3600).remote("a periodic call is owed to nobody")
zray.cancel(log.add.options(after=3600).remote("cancelled"))
"""
    assert "3 calls to actor 'log' may be lost: a timer ends" in run(session, text)
    assert wait_until(lost) == 3


def test_a_cancelled_call_is_not_handed_over(session):
    log, gate = Log.remote(), session.folder / "gate"
    log.wait_for.remote(gate)
    run(session, "zray.cancel(log.add.remote('cancelled')); log.add.remote('kept')")
    gate.touch()
    await_lines(log, ["kept"])


def test_the_error_of_a_call_is_listed_after_its_sender_has_exited(session):
    log, gate = Log.remote(), session.folder / "gate"
    log.wait_for.remote(gate)
    run(session, "log.fail.remote()")
    gate.touch()
    wait_until(lambda: "nobody is left" in str(state.list_errors(detail=True)))


def test_a_served_object_gets_the_calls_of_a_program_that_has_exited(session):
    service = session.launch(SERVICE)
    assert line_of(service) == "ready"
    assert not run(session, "for each in range(3000): log.add.remote(each)")
    print(file=service.stdin, flush=True)
    await_lines(zray.get_actor("log"), [*range(3000)])


@pytest.mark.parametrize("options", [{"max_task_retries": -1}, {"recovery": "state"}])
def test_an_upgrade_loses_no_call_or_timer_of_its_actor(own_node, tmp_path, options):
    class Sender:
        def send(self, log):
            for each in range(3000):
                log.add.remote(each)
            log.add.options(after=3600).remote("later")

    log = Log.options(recovery="replay").remote()
    log.wait_for.remote(tmp_path / "gate")
    sender = zray.remote(Sender).options(max_restarts=1, **options).remote()
    zray.get(sender.send.remote(log))
    zray.upgrade(sender, Sender)
    (tmp_path / "gate").touch()
    await_lines(log, [*range(3000)])
    assert lost() == 0
