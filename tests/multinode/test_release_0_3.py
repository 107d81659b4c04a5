"""The formats that release 0.3 has added open whole.

release_0_3_writer.py wrote the fixture with that release. Never write it with a later one.
test_release_0_2.py opens the folder "killed", which has the data of its own program.
The writers of releases 0.4 and 0.5 have stored the data of the same program with those releases.
"""

import json

import pytest

from tests.multinode.release_0_3_program import KEYS
from tests.multinode.test_release_0_2 import HEAD, HERE, each_writer, extract
from tests.multinode.test_voters import start

pytestmark = [pytest.mark.mandatory, pytest.mark.introspection]

PROGRAM = (HERE / "release_0_3_program.py").read_text()
HEARD = [["kept", 1], ["kept", 2]]
UNSUBSCRIBE = """
import zray
zray.init(namespace="stored")
news, method = zray.topic("news"), zray.get_actor("replicated")[0].hear
print(news.subscriber_count(), news.unsubscribe(method, "kept"), news.subscriber_count())
"""
each_release = pytest.mark.parametrize("release", ["0_3", "0_4", "0_5"])


def stored_keys_and_timers(place, directory):
    report = json.loads(place.run("state", directory, "--verify", "--json").stdout)
    assert report["is_verified"], report["problems"]
    return [sum(row[name] or 0 for row in report["actors"]) for name in ("keys", "key_timers")]


@each_release
@each_writer
def test_waiting_turns_held_calls_and_async_calls_take_effect_once(place, release, python):
    extract(place, "unfinished", "durable", release=release, python=python)
    assert stored_keys_and_timers(place, "durable") == [8, 2]
    assert json.loads(place.drive(PROGRAM, "read_directory", env={"ZRAY_ADDRESS": "local"})) == {
        "tellers": [[1, 11], [1, 11]],
        "absent": 1001,
        "totals": {
            **{"listener": 0, "sender": 0, "queuer": 0, "payer": 1008, "payee": 101},
            **{"key": 11, "state": 11, "('key', 'later')": 100, "('state', 'later')": 100},
        },
        "listener": [0, "HIGH", HEARD[:1], "listener"],
    }


@pytest.mark.parametrize("source", ["directories", "backup"])
@each_release
def test_replicated_shards_subscriptions_and_a_job_with_retries_come_back(place, source, release):
    place.env["IS_LATER_RELEASE"] = "1"
    if source == "backup":
        extract(place, "cluster", "tables.backup", "job", release=release)
        head = place.start(*HEAD, "--restore", "tables.backup")
    else:
        extract(place, "cluster", "node", "other", "job", release=release)
        for copy in ("node", "other"):
            assert stored_keys_and_timers(place, copy) == [KEYS, 2]
        head = place.start(*HEAD)
    start(place, "other", "--join", head["address"], "--keys", "none")
    assert json.loads(place.drive(PROGRAM, "read_cluster")) == {
        "keys": [[key, "HIGH", [] if key else HEARD, str(key)] for key in range(KEYS)],
        "kept": [0, "HIGH", HEARD, "None"],
    }
    assert place.drive(UNSUBSCRIBE).split() == ["2", "True", "1"]
    job, node = (place.folder / "job").read_text(), ("--dir", str(place.node))
    code, attempts = (1, 1) if source == "backup" else (0, 2)  # A restore ends all jobs.
    assert place.run("wait", job, *node).returncode == code
    assert place.run("logs", "--job", job, *node).stdout.count("attempt with stored") == attempts


@each_release
def test_an_exported_journal_of_format_2_replays(place, release):
    extract(place, "cluster", "exported.journal", release=release)
    done = place.run("replay", "exported.journal")
    assert done.returncode == 0, done.stdout + done.stderr
    calls = [line.split(None, 1)[1] for line in done.stdout.splitlines() if "add(" in line]
    assert calls == ["add(3) -> 3", "add(4) -> 7"]


@each_writer
def test_the_digests_of_subscriptions_are_reported_until_their_keys_subscribe_again(place, python):
    extract(place, "killed", "durable", release="0_3", subject="subscriptions", python=python)
    program = (HERE / "subscriptions_0_3_program.py").read_text()
    out, err = place.launch(program, "read", embedded=True).communicate(timeout=60)
    assert json.loads(out) == [[1], [1], [2]], err
    assert "cannot restore the subscriptions of 3 keys" in err
    assert "Listener('outside')" in err
    assert "has failed" not in err
    out, err = place.launch(program, "read", embedded=True).communicate(timeout=60)
    assert json.loads(out) == [[1, 2], [1, 2], [2, 2]], err
    assert "cannot restore" not in err
