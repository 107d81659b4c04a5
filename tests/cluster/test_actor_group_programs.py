"""Tests durable groups across programs and across a restart of their node."""

import pytest

from tests.cluster.nodes import Place

PROGRAM = """
import sys, time, zray

zray.init(namespace="shop")

class Counter:
    total = 0
    def add(self):
        self.total += STEP
        return self.total

STEP = int(sys.argv[2])
local = zray.ActorGroup(Counter, size=1, name="local", recovery="replay", durable="data")
if sys.argv[1] == "create":
    options = {"recovery": "state", "durable": True, "lifetime": "detached"}
    zray.ActorGroup(Counter, size=1, name="lasting", **options).resize(2)
while "lasting" not in zray.util.list_named_actors():
    time.sleep(0.01)
lasting = zray.get_actor("lasting")
print(zray.get(local.all.add.remote()), zray.get(lasting.all.add.remote()))
if sys.argv[1] == "resume":
    zray.kill(lasting, delete_state=True)
    print(sorted(zray.util.list_named_actors()))
"""


@pytest.mark.long
@pytest.mark.slow
def test_durable_groups_resume_after_a_restart_of_their_node(place: Place) -> None:
    place.start()
    assert place.drive(PROGRAM, "create", "1") == "[1] [1, 1]\n"
    assert place.run("stop", "--dir", str(place.node)).returncode == 0
    place.start()
    # Changed code resumes the first group only if the last program has had it write a checkpoint.
    assert place.drive(PROGRAM, "resume", "10") == "[11] [2, 2]\n['local', 'local/0']\n"


SHRUNK = """
import sys, zray

class Counter:
    total = 0
    def add(self):
        self.total += 1
        return self.total

def create(size):
    options = {"durable": True, "lifetime": "detached"} if sys.argv[1] else {"durable": "data"}
    group = zray.ActorGroup(Counter, size, name="g", recovery="state", **options)
    print(*zray.get(group.all.add.remote()))
    return group

zray.init()
group = create(3)
ends = [*map(zray.watch, group[1:])]
group.resize(1)
zray.get(ends)
zray.kill(group, delete_state=True)
zray.kill(create(3))
zray.kill(group := create(2))
zray.kill(group, delete_state=True)
create(3)
"""


@pytest.mark.slow
@pytest.mark.parametrize("on_node", ["", "yes"])
def test_a_deletion_covers_ended_members_and_a_smaller_group_warns(place: Place, on_node) -> None:
    place.start()
    out, err = place.launch(SHRUNK, on_node).communicate(timeout=90)
    assert out.splitlines() == ["1 1 1", "1 1 1", "2 2", "1 1 1"], err
    assert err.count("does not use the state of 'g/2'") == len(err.splitlines()) == (not on_node)
