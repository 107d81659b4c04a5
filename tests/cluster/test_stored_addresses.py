"""Opens the first stored forms of a subscription, and of a handle with an address.

stored_addresses.tar.xz has the directory that PROGRAM has left. Never write it again.
"""

from pathlib import Path

import pytest

PROGRAM = """
import os, sys, zray

@zray.remote(num_cpus=0, recovery="state")
class Relay:
    def keep(self, value):
        self.value = value

    def read(self):
        return self.value

    def pass_on(self, key, _value):
        zray.get(self.value.keep.remote(key))

folder, step = sys.argv[1:]
zray.init("local", num_cpus=1)
sink = Relay.options(name="sink", lifetime="detached").remote()
relay = Relay.options(name="relay", durable=os.path.join(folder, "relay")).remote()
if step == "write":
    relay.keep.remote(sink)
    zray.topic("news").subscribe(relay.pass_on)
zray.topic("news").publish(step, None)
zray.topic("news").flush()
print(zray.get(sink.read.remote()))
"""


@pytest.mark.slow
@pytest.mark.mandatory
def test_the_stored_fixture_goes_on(place):
    place.unpack(Path(__file__).with_name("stored_addresses.tar.xz"))
    assert place.drive(PROGRAM, str(place.folder), "read").split() == ["read"]
