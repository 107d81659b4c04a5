"""Tests topics and groups in a program that embeds zray."""

import pytest

from tests.cluster.nodes import Place

SERVICE = """
import os, select, signal, sys, time, zray

embedded = zray.embed(max_in_flight=4)
ticks = zray.topic("ticks")

def run_until(condition):
    while not condition():
        select.select([embedded], [], [], 0.01)
        embedded.process()

class Log:
    def __init__(self):
        self.values = []
    def add(self, key, value):
        self.values.append(value)
    def read(self):
        return self.values
    def block(self):
        signal.pause()

remote = zray.remote(num_cpus=0)(Log)
stuck, other = remote.remote(), remote.options(name="other", lifetime="detached").remote()
stuck.block.remote()
own, refs = Log(), []

class Service:
    def begin(self):
        for handle in (stuck, other, embedded.serve("own", own, data_only=True)):
            ticks.subscribe(handle.add)
        refs.extend(zray.ActorGroup(remote, size=2).all.read.remote())
        for number in range(20):
            ticks.publish("", value := [number])
            value.clear()

begun = embedded.serve("service", Service()).begin.remote()
run_until(lambda: begun.done() and len(own.values) == 20 and all(ref.done() for ref in refs))
assert own.values == [[number] for number in range(20)], (own.values, begun.exception())
run_until(lambda: embedded.has_capacity)

# A stopped node answers no request, so a publisher that waited for its lease would hang here.
os.kill(node := int(sys.argv[1]), signal.SIGSTOP)
until = time.monotonic() + 0.05
count = 0
while time.monotonic() < until:
    ticks.publish("", count := count + 1)
    select.select([embedded], [], [], 0.001)
    embedded.process()
os.kill(node, signal.SIGCONT)
ticks.publish("", "last")
embedded.close()

with zray.init(namespace="default"):
    other = zray.get_actor("other")
    while (values := zray.get(other.read.remote()))[-1] != "last":
        pass
    assert values[20:] == [*range(1, count + 1), "last"]
print("done")
"""


@pytest.mark.slow
def test_a_service_publishes_without_blocking_and_its_last_messages_arrive(place: Place) -> None:
    place.start()
    node = place.node_process(str(place.node))
    try:
        assert place.drive(SERVICE, str(node.pid)) == "done\n"
    finally:
        node.resume()
