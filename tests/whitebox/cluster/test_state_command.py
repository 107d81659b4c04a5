"""Tests `zray-node state`, and that an actor goes on from what it salvages."""

import json
import os
import re
import shlex
import time
from pathlib import Path

import pytest

import zray
from tests.property.durable_model import files_of, write_files
from tests.waiting import wait_until
from zray.cli import main
from zray.errors import DurabilityError, ReplayError

pytestmark = pytest.mark.usefixtures("own_nodes")


def get(refs):
    return zray.get(refs, timeout=60)


class Account:
    def __init__(self, key=None):
        self.entries = []

    def add(self, *entries):
        self.entries += entries
        return self.entries

    def add_file(self, path):
        return self.add(Path(path).read_text())

    def remind(self, account, **when):
        account.add.options(**when).remote("reminder")

    def checkpoint(self):
        os.getpid()

    def token(self):
        return zray.fencing_token()


def account(directory, name="account", **options):
    return (
        zray.remote(Account)
        .options(name=name, recovery="replay", durable=directory, **options)
        .remote()
    )


@pytest.fixture
def node(no_leaks):
    with zray.init("local", num_cpus=2):
        yield


@pytest.fixture
def state(capsys):
    def run(*words, status=0):
        capsys.readouterr()
        with pytest.raises(SystemExit) as ended:
            main(["state", *map(str, words)])
        out, err = capsys.readouterr()
        assert ended.value.code == status, out + err
        return json.loads(out) if "--json" in words else out + err

    return run


def await_stopped(state, directory):
    wait_until(lambda: not any(row["is_running"] for row in state(directory, "--json")["actors"]))


def follow_advice(state, error, target):
    """Run the command that an error names."""
    (command,) = re.findall("`zray-node state (.*?)`", str(error))
    return state(*shlex.split(command.replace("NEW_DIR", str(target))))


def test_a_killed_actor_is_listed_and_goes_on_from_its_checkpoint_after_a_divergence(
    node, state, tmp_path
):
    old, new, file = tmp_path / "old", tmp_path / "new", tmp_path / "input"
    actor, other = account(old, "my account"), account(old, "other", namespace="shop")
    get([actor.add.remote(1), actor.remind.remote(actor, after=900), actor.checkpoint.remote()])
    file.write_text("first")
    get([actor.add_file.remote(str(file)), other.remind.remote(other, after=0)])
    wait_until(lambda: get(other.add.remote()))
    get([other.remind.remote(other, every=500), other.add.remote(7)])
    assert "is in use by" in state(old, "--salvage", new, status=1)
    zray.kill(actor), zray.kill(other)
    await_stopped(state, old)
    listing = state(old, "--verify", "--json")
    first, second = listing["actors"]
    assert listing["is_verified"]
    assert (first["name"], first["calls"], first["calls_after_checkpoint"]) == ("my account", 4, 1)
    assert first["timers"] == [{"due": pytest.approx(time.time() + 900, abs=90), "period_s": None}]
    assert (second["namespace"], [each["period_s"] for each in second["timers"]]) == ("shop", [500])
    assert first["code_version"] in state(old)
    file.write_text("second")
    with pytest.raises(ReplayError) as raised:
        get(account(old, "my account").add.remote())
    await_stopped(state, old)
    assert "lost: 1 calls, from call 4 on" in follow_advice(state, raised.value, new)
    actor, other = account(new, "my account"), account(new, "other", namespace="shop")
    assert get([actor.add.remote(2), other.add.remote()]) == [[1, 2], ["reminder", 7]]
    zray.kill(actor), zray.kill(other)
    assert "exists" in state(old, "--salvage", new, status=2)
    assert "needs --salvage" in state(old, "--last-checkpoint", "other", status=2)
    assert "no stopped actor" in state(
        old, "--salvage", new / "x", "--last-checkpoint", "x", status=2
    )
    assert "no durable state" in state(tmp_path, status=2)


@pytest.mark.quick
def test_damaged_keyed_actors_are_refused_and_go_on_after_a_salvage(node, state, tmp_path):
    def create(directory):
        return zray.KeyedActors(Account, name="accounts", shards=1, durable=directory)

    old, new = tmp_path / "old", tmp_path / "new"
    accounts, texts = create(old), [f"balance={key:04}" + "." * 500 for key in range(100)]
    stale = files_of(old)
    for key, text in enumerate(texts):
        get(accounts[key].add.remote(text))
    accounts.delete(99)
    accounts.close()
    await_stopped(state, old)
    assert state(old, "--json")["actors"][0]["keys"] == 99
    whole, keys = files_of(old), next(old.glob("*.keys")).name
    journal = keys.removesuffix(".keys")
    for name, data, problem in (
        ("zray.manifest", None, "missing"),
        (journal, None, "missing"),
        (journal, stale[journal], "stale"),
        (keys, whole[keys][: len(whole[keys]) // 2], "shortened"),
        (keys, whole[keys].replace(b"balance=0007", b"balance=8007"), "damaged"),
    ):
        damaged = {each: data for each, data in (whole | {name: data}).items() if data is not None}
        write_files(old, damaged)
        with pytest.raises(DurabilityError, match=f"{name} is {problem}") as raised:
            create(old)
        assert f"{name} is {problem}" in state(old, "--verify", status=1)
        assert files_of(old) == damaged
    assert "lost keys: 7\n" in follow_advice(state, raised.value, new)
    accounts = create(new)
    found = get([accounts[key].add.remote() for key in range(100)])
    assert found == [[] if key in (7, 99) else [text] for key, text in enumerate(texts)]
    accounts.close()


@pytest.mark.slow
def test_a_damaged_journal_of_a_node_is_salvaged_and_copied_back(place, state, tmp_path):
    place.start()
    with zray.init(str(place.node), namespace="shop"):
        actor = account(True, lifetime="detached")
        for entry in ("first", "second", "the third entry"):
            get(actor.add.remote(entry))
        token = get(actor.token.remote())
        zray.kill(actor)
        await_stopped(state, place.node)
        (path,) = Path(state(place.node, "--json")["directory"]).glob("*.journal")
        path.write_bytes(path.read_bytes().replace(b"the third entry", b"the wrong entry"))
        with pytest.raises(DurabilityError, match=path.name) as raised:
            get(account(True, lifetime="detached").add.remote())
        assert "from call 2 on" in follow_advice(state, raised.value, tmp_path)
        path.write_bytes((tmp_path / path.name).read_bytes())
        actor = account(True, lifetime="detached")
        assert get(actor.add.remote()) == ["first"]
        assert get(actor.token.remote()) > token
