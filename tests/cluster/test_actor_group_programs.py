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
zray.kill(group := create(3))
zray.kill(group, delete_state=True)
create(3)
"""


@pytest.mark.slow
@pytest.mark.parametrize("on_node", ["", "yes"])
def test_a_deletion_covers_ended_members(place: Place, on_node) -> None:
    place.start()
    assert place.drive(SHRUNK, on_node).splitlines() == ["1 1 1"] * 3


BANKS = """
import sys, zray

class Bank:
    def __init__(self):
        self.cents = {}

    def deposit(self, user):
        self.cents[user] = self.cents.get(user, 0) + 1
        return self.cents[user]

where, size, *resized = sys.argv[1:]
options = {"durable": True, "lifetime": "detached"} if where == "node" else {"durable": "data"}
zray.init(namespace="bank")
try:
    banks = zray.ActorGroup(
        Bank, int(size), name="banks", recovery="state", get_if_exists=size == "4", **options
    )
except zray.exceptions.OptionError as error:
    sys.exit(print(str(error).rpartition(". ")[2]))
print(*{*zray.get([banks.by(user).deposit.remote(user) for user in range(20)])})
for each in resized:
    banks.resize(int(each))
    zray.get([member.deposit.remote(None) for member in banks])
if where == "node":
    zray.kill(banks)
"""


@pytest.mark.slow
@pytest.mark.parametrize("where", ["directory", "node"])
def test_a_durable_group_resumes_only_with_its_last_size(place: Place, where) -> None:
    place.start()
    assert place.drive(BANKS, where, "2") == "1\n"
    for size in "134":
        assert place.drive(BANKS, where, size) == f"Pass size=2, and then call resize({size})\n"
    assert place.drive(BANKS, where, "2", "3", "2") == "2\n"
    assert place.drive(BANKS, where, "3").startswith("Pass size=2"), "member 2 has a state"
    assert place.drive(BANKS, where, "2", "1") == "3\n"
    assert place.drive(BANKS, where, "2").startswith("Pass size=1")


@pytest.mark.slow
@pytest.mark.mandatory
def test_a_group_resumes_with_the_first_format_of_its_size_and_without_one(place: Place) -> None:
    def resume(size: str) -> tuple[str, str]:
        return place.launch(BANKS, "directory", size, embedded=True).communicate(timeout=90)

    assert resume("2") == ("1\n", "")
    (record,) = place.folder.rglob("*.size")
    record.write_bytes(b'{"format": 1, "size": 5}')
    assert resume("2")[0].startswith("Pass size=5")
    record.unlink()  # The directory is now as release 0.6 has left it.
    assert resume("3")[0].startswith("Pass size=2")
    assert resume("2") == ("2\n", "")
    record.unlink()
    assert "does not use the state of 'banks/1'" in resume("1")[1]
