"""Huge integers and text that is not UTF-8 work, or raise OptionError."""

import os
import sys

import pytest

import zray
from zray.errors import OptionError
from zray.util import kv, state
from zray.util.placement_group import placement_group

UNDECODED = os.fsdecode(b"caf\xe9")


def one():
    return 1


class Counter:
    def __init__(self, _key=None):
        self.count = 0

    def add(self):
        self.count += 1
        return self.count


@pytest.mark.parametrize("huge", [sys.maxsize, 10**400], ids=["maxsize", "1e400"])
def test_a_huge_count_means_no_limit(node, huge):
    task = zray.remote(max_retries=huge, max_calls=huge)(one)
    counts = dict.fromkeys(("max_restarts", "max_task_retries", "max_pending_calls"), huge)
    threaded = zray.remote(Counter).options(max_concurrency=huge, **counts).remote()
    policy = zray.RestartPolicy(max_restarts=huge, window=huge)
    options = {"recovery": "replay", "checkpoint_every": huge, "restart_policy": policy}
    journaled = zray.remote(Counter).options(**options).remote()
    refs = [task.remote(), threaded.add.remote(), journaled.add.remote()]
    assert zray.get(refs, timeout=30) == [1, 1, 1]
    for option in ("num_returns", "memory", "num_cpus"):
        with pytest.raises(OptionError, match=option):
            task.options(**{option: huge})
    with pytest.raises(OptionError, match="backoff"):
        zray.RestartPolicy(backoff=huge)


@pytest.mark.parametrize(
    "use",
    [
        lambda: zray.remote(Counter).options(name=UNDECODED),
        lambda: zray.remote(one).options(label_selector={"zone": UNDECODED}).remote(),
        lambda: zray.remote(one).options(runtime_env={"env_vars": {"A": UNDECODED}}),
        lambda: zray.get_actor(UNDECODED),
        lambda: kv.put(UNDECODED, b""),
        lambda: placement_group([{"CPU": 1}], name=UNDECODED),
        lambda: zray.KeyedActors(Counter, name="undecoded", shards=1)[UNDECODED],
    ],
    ids=["name", "label", "env_vars", "get_actor", "kv", "placement group", "key"],
)
def test_text_that_is_not_utf8_raises_a_typed_error(node, use):
    with pytest.raises((OptionError, zray.errors.RuntimeEnvSetupError), match=r"ascii\(\)"):
        use()


def test_durable_state_works_in_a_directory_that_is_not_utf8(node, tmp_path, monkeypatch):
    (tmp_path / UNDECODED).mkdir()
    monkeypatch.chdir(tmp_path / UNDECODED)
    durable = zray.remote(Counter).options(name="counter", recovery="state", durable="state")
    for count in (1, 2):
        counter = durable.remote()
        assert zray.get(counter.add.remote()) == count
        assert state.list_actors()
        zray.kill(counter)
    keys = zray.KeyedActors(Counter, name="keys", shards=1, durable=UNDECODED)
    assert zray.get(keys["a"].add.remote()) == 1
