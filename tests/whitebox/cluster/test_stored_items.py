"""Resumes a shard with stored collections and request ids in a later run of its program.

stored_items.tar.xz has the directory that the first run of PROGRAM has left. Never write it again.
Its database and its journal both have items and answers, and a dropped collection is half deleted.
"""

import json
from pathlib import Path

import pytest

PROGRAM = """
import datetime, os, sys, time, uuid, zray

KEYS = ["ann", 7, "long" * 120]
NAMES = ["a", b"a", -1, 1.5, 2**70, None, (1, "a"), uuid.UUID(int=5), datetime.date(2020, 1, 2)]
NAMES.append("k" * 600)

class Chat:
    def __init__(self, key):
        self.log, self.users = zray.StoredList(), zray.StoredDict()
        self.scratch, self.runs = zray.StoredList(), 0

    def fill(self):
        self.log += [{"text": str(each) * 300} for each in range(40)]
        self.log.insert(0, datetime.timedelta(1))
        self.users.update((name, [at]) for at, name in enumerate(NAMES))
        self.pinned = self.users["pinned"] = self.log[3]
        self.users["nested"] = zray.StoredList("xyz")
        self.scratch += range(30)

    def post(self, text):
        self.runs += 1
        if not text:
            raise ValueError("no text")
        self.log.append(text)
        return len(self.log)

    def drop(self):
        # The sweep deletes one slice and no more, as if the program had ended there.
        deletions = self.log._rows.store.executor.deletions
        delete, budgets = deletions._delete_due, [10]
        deletions._delete_due = lambda _budget: bool(budgets) and delete(budgets.pop())
        self.scratch.clear()

    def rows(self):
        return sum(1 for _row in self.log._rows.store.scan(b"e1"))

    def read(self):
        is_shared = self.pinned is self.users["pinned"] is self.log[3]
        found = [self.users[name] for name in NAMES]
        return self.log, [*self.users.items()], found, is_shared, self.runs

def post(chat, request, text):
    try:
        return zray.get(chat.post.options(request_id=request).remote(text))
    except ValueError as error:
        return "no text" in str(error)

def await_rows(count):
    deadline = time.monotonic() + 60
    while (rows := zray.get(chats["ann"].rows.remote())) != count:
        assert time.monotonic() < deadline, rows
        time.sleep(0.02)

zray.init("local", num_cpus=1)
chats = zray.KeyedActors(Chat, name="chats", shards=1, durable="data", request_ttl=9e9)
is_first = sys.argv[1] == "first"
for key in KEYS:
    if is_first:
        zray.get(chats[key].fill.remote())
    assert [post(chats[key], *each) for each in (("r1", "hello"), ("r2", ""))] == [42, True]
log = [datetime.timedelta(1), *({"text": str(each) * 300} for each in range(40)), "hello"]
values = [[at] for at in range(len(NAMES))]
users = [*zip(NAMES, values), ("pinned", log[3]), ("nested", ["x", "y", "z"])]
for key in KEYS:
    runs = 2 + (key == "ann" and not is_first)
    assert zray.get(chats[key].read.remote()) == (log, users, values, True, runs)
# Three items of each key are inline, and have no rows. The nested list has three.
rows = len(KEYS) * (len(log) + 2 * len(users) - 3 + 3 + 30)
if is_first:
    zray.get(chats["ann"].drop.remote())
    await_rows(rows - 10)
    assert post(chats["ann"], "r3", "")  # Its commit has the deletions too.
    os._exit(0)
assert post(chats["ann"], "r3", "") and zray.get(chats["ann"].read.remote())[-1] == 3
await_rows(rows - 30)
"""

FIXTURE = Path(__file__).with_name("stored_items.tar.xz")

pytestmark = pytest.mark.slow


def test_a_later_run_finds_all_items_and_answers(place):
    place.drive(PROGRAM, "first")
    place.drive(PROGRAM, "second")


@pytest.mark.mandatory
def test_the_stored_fixture_has_all_items_and_answers(place):
    place.unpack(FIXTURE)
    place.drive(PROGRAM, "second")


def test_the_commands_read_a_shard_with_items_and_answers(place):
    place.unpack(FIXTURE)
    listing = json.loads(place.run("state", "data", "--verify", "--json").stdout)
    assert listing["is_verified"]
    assert [each["keys"] for each in listing["actors"]] == [3]
    assert "lost: nothing" in place.run("state", "data", "--salvage", "new").stdout
    (place.folder / "data").rename(place.folder / "old")
    (place.folder / "new").rename(place.folder / "data")
    place.drive(PROGRAM, "second")
