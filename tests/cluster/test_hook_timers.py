"""A resumed shard activates the keys whose start hook had a pending timer.

hook_timers.tar.xz has the directory that PROGRAM has left, with the first format of the rows that
mark those keys. Never write it again.
"""

from pathlib import Path

import pytest

PROGRAM = """
import os, sys, time, zray

def notes():
    with open(os.environ["NOTES"]) as file:
        return file.read().split()

class Poller:
    def __init__(self, key):
        self.key = key

    def __zray_start__(self):
        when = {"after": 0.01} if self.key == "fired" else {"every": 0.1}
        zray.get_runtime_context().current_actor.poll.options(**when).remote()

    def poll(self):
        with open(os.environ["NOTES"], "a") as file:
            print(self.key, file=file)

folder, *created = sys.argv[1:]
os.environ["NOTES"] = os.path.join(folder, "notes")
open(os.environ["NOTES"], "w").close()
zray.init("local", num_cpus=1, namespace="poll")
pollers = zray.KeyedActors(Poller, name="pollers", shards=1, durable=os.path.join(folder, "keys"))
if created:
    zray.get([pollers[key].__ray_ready__.remote() for key in created])
    pollers.delete("deleted")
while notes().count("live") < 5:
    time.sleep(0.02)
print(*sorted(set(notes())))
"""


def test_only_a_key_with_a_pending_timer_starts_after_a_resume(place):
    place.drive(PROGRAM, str(place.folder), "fired", "deleted", "live")
    assert place.drive(PROGRAM, str(place.folder)).split() == ["live"]


@pytest.mark.mandatory
def test_the_stored_fixture_goes_on(place):
    place.unpack(Path(__file__).with_name("hook_timers.tar.xz"))
    assert place.drive(PROGRAM, str(place.folder)).split() == ["live"]
