"""Resumes actors whose unanswered calls, timers and references are changes in many checkpoints.

stored_backlog.tar.xz has the directory that the first run of PROGRAM has left. Release 0.6.0 wrote
stored_backlog_version_6.tar.xz in the same way, on Python 3.15 and with PROTOCOL_VERSION set to 6,
so each of its checkpoints has the whole ledger. Never write either again.
"""

from pathlib import Path

import pytest

PROGRAM = """
import os, sys, time, zray

is_first = sys.argv[1] == "first"

@zray.remote(recovery="state")
class Mailer:
    def __init__(self):
        self.sent = []

    def send(self, user):
        while user >= 10 and not os.path.exists("online"):
            time.sleep(0.01)
        self.sent.append(user)
        return -user

    def all(self):
        return self.sent

@zray.remote(recovery="state")
class Calendar:
    def __init__(self):
        self.timers = {}

    def add(self, day):
        me = zray.get_runtime_context().current_actor
        self.timers[day] = me.add.options(after=9e8).remote(-day)

    def remove(self, day):
        zray.cancel(timer := self.timers.pop(day))
        return [timer]

    def waiting(self):
        done, _waiting = zray.wait([*self.timers.values()], timeout=0)
        return [*self.timers], done

class User:
    def __init__(self, key):
        self.key = key

    def sign_up(self, mailer):
        self.receipt = mailer.send.remote(self.key)

    def read(self):
        return zray.get(self.receipt)

if not is_first:
    open("online", "w").close()
zray.init("local", num_cpus=1)
mailer = Mailer.options(name="mailer", durable="data").remote()
calendar = Calendar.options(name="calendar", durable="data").remote()
users = zray.KeyedActors(User, name="users", shards=1, durable="data")
if is_first:
    for user in range(100):
        zray.get(users[user].sign_up.remote(mailer))
    assert zray.get(users[9].read.remote()) == -9
    for day in range(5):
        zray.get(calendar.add.remote(day))
    zray.get(calendar.remove.remote(2))
    os._exit(0)  # An orderly exit would write whole checkpoints.
assert zray.get([users[user].read.remote() for user in range(100)]) == [*range(0, -100, -1)]
assert zray.get(mailer.all.remote()) == [*range(100)]
assert zray.get(calendar.waiting.remote()) == ([0, 1, 3, 4], [])
"""

pytestmark = pytest.mark.slow


def test_a_later_run_sends_each_call_once(place):
    place.drive(PROGRAM, "first")
    place.drive(PROGRAM, "second")


@pytest.mark.mandatory
@pytest.mark.parametrize("name", ["stored_backlog", "stored_backlog_version_6"])
def test_the_stored_fixture_sends_each_call_once(place, name):
    place.unpack(Path(__file__).with_name(f"{name}.tar.xz"))
    place.drive(PROGRAM, "second")
