"""Read-only methods, request ids and stored collections wait for cluster version 7."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests import last_release
from tests.cluster.nodes import line_of
from tests.cluster.test_gateway import start_gateway
from tests.multinode.test_voters import SMALL

PROGRAM = """
    import os, sys, time, msgpack, pytest, zmq, zray
    from zray.errors import OptionError, SerializationError, UpgradeError

    def get(refs):
        return zray.get(refs, timeout=60)

    def refused(feature, error=OptionError):
        return pytest.raises(error, match=f"{feature}.* needs the cluster version 7")

    class Chat:
        def __init__(self, _key=None):
            self.lines = []

        @zray.method(max_task_retries=2, timeout=60)
        def say(self, line):
            self.lines.append(line)
            return len(self.lines)

        @zray.method(batch_size=2, batch_wait=0.01)
        def echo(self, values):
            return values

        def read(self):
            return type(self.lines).__name__, self.lines[:]

        def where(self):
            return zray.__version__, os.getpid()

        def store(self, kind):
            self.lines.append("undone")
            self.extra = getattr(zray, kind)()

    class Counting(Chat):
        def count(self):
            return len(self.lines)

    class Reading(Chat):
        @zray.method(read_only=True)
        def view(self):
            return self.lines[:]

    class Storing(Chat):
        def __setstate__(self, state):
            vars(self).update(state)
            if type(self.lines) is list:
                self.lines = zray.StoredList(self.lines)

    class Final(Reading, Storing):
        pass

    def keyed(cls, name, place="new", **options):
        options |= {"num_cpus": 0, "resources": {place: 0.01}}
        return zray.KeyedActors(cls, name=name, shards=1, **options)

    def ask(target, *arguments):
        client.send_multipart([b"ZR1", b"1", target.encode(), msgpack.packb(arguments)])
        return msgpack.unpackb(client.recv_multipart()[3])

    zray.init(sys.argv[1], namespace="default")
    client = zmq.Context().socket(zmq.DEALER)
    client.rcvtimeo, client.linger = 60_000, 0
    client.connect(sys.argv[2])

    plain = zray.remote(Chat).options(num_cpus=0, resources={"old": 0.01}).remote()
    assert get([plain.say.remote("a"), plain.echo.remote("b")]) == [1, "b"]
    assert get(plain.where.remote())[0] == "0.5.0"
    zray.kill(plain)

    chats = {place: keyed(Chat, place, place) for place in ("old", "new")}
    for place, chat in chats.items():
        assert (get(chat[1].where.remote())[0] == "0.5.0") == (place == "old")
        assert get([chat[1].say.remote("a"), chat[1].echo.remote("b")]) == [1, "b"]
        assert ask(f"{place}[1].say", "b") == 2
        with refused("request_id"):
            chat[2].say.options(request_id="r")
        error = ask(f"{place}[2].say?request_id=r", "lost")
        assert error["type"] == "OptionError", error
        assert "request_id needs the cluster version 7" in error["message"]
        with refused("read_only=True on view"):
            keyed(Reading, "reading", place)
        with refused("read_only=True on view"):
            zray.upgrade(chat, Reading)
        with refused("request_ttl"):
            keyed(Chat, "brief", place, request_ttl=60)
        zray.upgrade(chat, Counting)
        assert get(chat[1].count.remote()) == 2

    chat = chats["new"]
    for kind in ("StoredList", "StoredDict"):
        for key in (1, 2):
            with refused(kind, SerializationError):
                get(chat[key].store.remote(kind))
        with pytest.raises(AttributeError, match=kind):  # That release lacks the name.
            get(chats["old"][3].store.remote(kind))
    with refused("StoredList", UpgradeError):
        zray.upgrade(chat, Storing)
    for name in ("reading", "brief"):
        with pytest.raises(ValueError, match=name):
            zray.get_actor(name)
    assert chat.keys() == [1]
    assert [get(each[1].read.remote()) for each in chats.values()] == [("list", ["a", "b"])] * 2

    chats["old"].close()
    shard = get(chat[1].where.remote())
    print("ready", flush=True)
    input()

    # The driver, the gateway and the shard each hear of the raise in their own time.
    def eventually(function):
        deadline = time.monotonic() + 60
        while True:
            try:
                return function()
            except (OptionError, SerializationError, AssertionError) as error:
                if "needs the cluster version" not in str(error) or time.monotonic() > deadline:
                    raise
                time.sleep(0.02)

    def say_through_gateway():
        assert (reply := ask("new[1].say?request_id=d", "d")) == 4, reply

    say = eventually(lambda: chat[1].say.options(request_id="c"))
    assert get([say.remote("c"), say.remote("c")]) == [3, 3]
    eventually(say_through_gateway)
    say_through_gateway()
    eventually(lambda: get(chat[2].store.remote("StoredDict")))
    assert get(chat[1].where.remote()) == shard

    zray.upgrade(chat, Final)
    assert get(chat[1].view.remote()) == [*"abcd"]
    assert get([chat[1].say.remote("e"), say.remote("c")]) == [5, 3]
    zray.kill(chat, no_restart=False)
    assert get(chat[1].read.remote()) == ("StoredList", [*"abcde"])
    assert ask("new[1].view") == [*"abcde"]
    assert ask("new[9].view") == []
    assert sorted(chat.keys()) == [1, 2]
    assert get(keyed(Reading, "brief", request_ttl=60)[1].view.remote()) == []
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_each_feature_is_refused_before_the_raise_and_works_after_it(place, tmp_path):
    programs = {"old": last_release.install(tmp_path / "old"), "new": Path(sys.executable).parent}

    def command(release, name, *words):
        line = [programs[release] / "zray-node", *words, "--dir", place.folder / name]
        env = place.env if release == "new" else place.env | {"PYTHONPATH": ""}
        return subprocess.check_output(line, timeout=90, env=env, cwd=place.folder, text=True)

    def start(release, name, *role):
        options = "--resources", json.dumps({release: 1}), "--keys", "none"
        return json.loads(command(release, name, "start", *SMALL, *role, *options))

    start("old", "node", "--head")  # A new cluster has the version of its first head.
    command("old", "node", "stop")
    start("old", "far", "--join", start("new", "node", "--head")["address"])
    exports = "--export=old", "--export=new"
    _gateway, address = start_gateway(place, "--bind", "tcp://127.0.0.1:0", *exports)
    driver = place.launch(PROGRAM, str(place.node), address)
    assert line_of(driver) == "ready"
    command("old", "far", "drain", "self")
    assert "from 6 to 7" in command("new", "node", "cluster-version", "--raise")
    out, err = driver.communicate("\n", timeout=120)
    assert driver.returncode == 0, out + err
    place.children.remove(driver)
