"""Tests that steps with equal fingerprints never swap the outcomes of different objects."""

import asyncio
import io
import os
import random
import socket
import sqlite3
import threading
import uuid
from contextlib import ExitStack, closing
from datetime import datetime
from functools import partial

import httpx
import pytest

import zray
from tests.cluster.durable_methods import ASYNC, PLAIN, World, create, get
from zray.errors import CallRecoveryError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]
NAMES = ["ann", "bob", "eve"]


@pytest.fixture
def world(tmp_path):
    return World(tmp_path)


class Subscriber:
    def __init__(self, name):
        self.name, self.lock = name, threading.Lock()

    def __call__(self):
        return self.name

    def notify(self, _text=""):
        return self.name


class Profile:
    """Only a nested value tells its instances apart."""

    def __init__(self, name):
        self.fields = {"names": [name]}

    def notify(self):
        return self.fields["names"][0]


class Client:
    def __init__(self, host=""):
        self.host, self.count = host, 0

    def ask(self, world):
        self.count += 1
        return world.ask(self.host or "any")


def calls_of(name, world, stack):
    """Return the forms of a step on an object, each with a result that starts with the name."""
    one, file = Subscriber(name), stack.enter_context((world.folder / name).open("w"))
    session = stack.enter_context(httpx.Client(base_url=f"http://{name}"))
    generator = random.Random(name)
    generator.name = name
    text, long = io.StringIO(name), Client()
    long.rows = [*range(200), name]
    return [
        (one.notify,),
        (one,),
        (partial(one.notify, "hello"),),
        (lambda: one.name,),
        (Profile(name).notify,),
        (lambda: generator.name,),
        (lambda each: os.path.basename(each.name), file),
        (lambda each: each.base_url.host, session),
        (lambda each: each[0].base_url.host, [session]),
        (lambda: text.getvalue(),),
        (lambda: long.rows[-1],),
    ]


@PLAIN
def test_a_repeat_in_another_order_gets_the_outcome_of_each_object(kind, world):
    def body(_self):
        with ExitStack() as stack:
            calls = {name: calls_of(name, world, stack) for name in NAMES}
            order = sorted(NAMES, reverse=world.has("crashed"))
            results = {name: {zray.step(*each) for each in calls[name]} for name in order}
        world.crash()
        return results

    assert get(create(kind).run.remote(body)) == {name: {name} for name in NAMES}


@PLAIN
@pytest.mark.parametrize("how", ["overtakes", "replaced", "made later", "twins"])
def test_a_repeat_on_another_object_is_refused(kind, how, world):
    def body(self):
        names = sorted(NAMES, reverse=world.has("crashed"))
        self.twins = {Profile("twin"), Profile("twin")}
        objects = {
            "overtakes": [*map(Subscriber, names)],
            "replaced": map(Subscriber, ["joe"] if world.has("crashed") else ["sue"]),
            "twins": self.twins,
            "made later": map(Profile, names),
        }
        for each in objects[how]:
            zray.step(each.notify)
            world.crash()

    with pytest.raises(CallRecoveryError, match=r"the step \w+.notify on (another object|objects)"):
        get(create(kind).run.remote(body))


@pytest.mark.parametrize("kind", ["replay", "state", "key"])
def test_clients_with_counters_keep_their_outcomes(kind, world):
    shared, pool = Client("shared"), [Client(), Client()]

    class Desk:
        __zray_transient__ = ("client", "mirrors")

        def __init__(self, _key=None):
            self.answers = []

        def __zray_start__(self):
            self.client, self.mirrors = Client("own"), {Client("x"), Client("y")}

        def ask(self, mark):
            local = Client("local")
            mirrors = sorted(self.mirrors, key=lambda x: x.host, reverse=world.has(str(mark)))
            for each in (local, local, shared, self.client, *pool, pool[0], *mirrors):
                self.answers.append((each.host or "any", zray.step(each.ask, world)))
            if mark:
                world.crash(mark)
            return self.answers

    if kind == "key":
        desk = zray.KeyedActors(Desk, name=world.folder.name, shards=1)["a"]
    else:
        desk = zray.remote(Desk).options(recovery=kind, max_restarts=-1).remote()
    answers = get([desk.ask.remote(each) for each in (None, None, "crashed")])[-1]
    asked = [*zip(world.questions, world.answers, strict=True)]
    assert answers == [*asked[:-2], asked[-1], asked[-2]]


@ASYNC
def test_concurrent_steps_of_equal_clients_keep_the_outcomes_of_their_tasks(kind, world):
    async def body(_self):
        async def branch(number):
            for _ in range(3 - number if world.has("crashed") else number):
                await asyncio.sleep(0)
            return zray.step(Client().ask, world)

        answers = await asyncio.gather(*map(branch, range(3)))
        world.crash()
        return answers

    assert get(create(kind).run.remote(body)) == world.answers


@PLAIN
def test_a_retry_in_place_knows_the_objects_that_its_first_attempt_has_changed(kind, world):
    def body(self):
        if world.mark("failed"):
            self.clients = [Client("a"), Client("b")]
        answers = {}
        for each in self.clients:
            answers[each.host[0]] = zray.step(lambda each=each: world.ask(each.host))
            each.host += "!"
        self.clients.reverse()
        assert self.clients[0].host == "a!!"
        return [answers["a"], answers["b"]]

    run = create(kind).run.options(max_task_retries=1, retry_exceptions=True)
    assert get(run.remote(body)) == world.answers


@PLAIN
def test_a_retry_in_place_may_have_a_new_client_with_another_token(kind, world):
    def body(_self):
        answer = zray.step(Client(uuid.uuid4().hex).ask, world)
        assert not world.mark("failed")
        return answer

    run = create(kind).run.options(max_task_retries=1, retry_exceptions=True)
    assert [get(run.remote(body))] == world.answers


@PLAIN
def test_new_connections_of_a_library_keep_their_outcomes(kind, world):
    def body(_self):
        answers = []
        for _ in range(3):
            with socket.create_server(("127.0.0.1", 0)) as server:
                answers.append(zray.step(lambda each: world.ask(each.type.name), server))
        world.crash()
        return answers

    assert get(create(kind).run.remote(body)) == world.answers


@pytest.mark.parametrize("kind", ["replay", "state"])
def test_transient_objects_without_a_visible_content_count_by_their_names(kind, world):
    class Bank:
        def __zray_start__(self):
            self.databases = {name: sqlite3.connect(":memory:") for name in NAMES}
            for name, each in self.databases.items():
                each.execute(f"create table owner as select '{name}'")

        def read(self):
            def owner(database):
                return database.execute("select * from owner").fetchone()[0]

            order = sorted(NAMES, reverse=world.has("crashed"))
            owners = {name: zray.step(owner, self.databases[name]) for name in order}
            world.crash()
            return owners

    bank = zray.remote(Bank).options(recovery=kind).remote()
    assert get(bank.read.remote()) == {name: name for name in NAMES}


def test_a_replay_accepts_a_new_client_with_another_token(world):
    actor = create("replay")
    get(actor.run.remote(lambda _self: zray.step(Client(datetime.now().isoformat()).ask, world)))
    get(actor.run.remote(lambda _self: world.crash()))
    assert get(actor.read.remote()) == [*world.answers, None]


@pytest.mark.parametrize("kind", ["state", "key"])
def test_a_repeat_refuses_the_objects_of_a_library_that_look_the_same(kind, world):
    def body(_self):
        with closing(sqlite3.connect(":memory:")) as a, closing(sqlite3.connect(":memory:")) as b:
            for each in (a, b):
                zray.step(lambda database: database.total_changes, each)
        world.crash()

    with pytest.raises(CallRecoveryError, match="on objects that it cannot tell apart"):
        get(create(kind).run.remote(body))
