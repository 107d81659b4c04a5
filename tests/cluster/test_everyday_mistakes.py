"""Common mistakes with refs and handles get an error that says what to do."""

import asyncio
import concurrent.futures
import operator
import threading
from unittest import mock

import pytest

import zray
from tests.waiting import wait_until
from zray import exceptions

pytestmark = pytest.mark.usefixtures("node")


def actor_class(**options):
    class Gate:
        limit = 1

        def current(self):
            return self.limit

        def ask_self(self, how):
            ref = zray.get_runtime_context().current_actor.current.remote()
            if how == "later":
                self.ref = ref
            elif how == "thread":
                self.thread = threading.Thread(target=lambda: setattr(self, "got", zray.get(ref)))
                self.thread.start()
            else:
                return how(ref)

        def collect(self, how):
            return how(self.ref)

        def got_by_thread(self):
            return getattr(self, "got", None)

    return zray.remote(Gate).options(**options)


@pytest.mark.parametrize("isolation", ["process", "shared"])
def test_an_actor_that_waits_for_its_own_call_gets_an_error(isolation):
    gate = actor_class(isolation=isolation).remote()
    for wait in (zray.get, lambda ref: zray.get([ref])):
        with pytest.raises(exceptions.DeadlockError, match=r"Gate\.ask_self waits for a call"):
            zray.get(gate.ask_self.remote(wait), timeout=30)
    with pytest.raises(TimeoutError, match="deadlock"):
        zray.get(gate.ask_self.remote(lambda ref: zray.get(ref, timeout=1000)), timeout=30)


def test_an_actor_may_wait_for_its_own_call_if_that_call_can_run():
    assert zray.get(actor_class(max_concurrency=2).remote().ask_self.remote(zray.get)) == 1
    gate = actor_class().remote()
    zray.get(gate.ask_self.remote("thread"))
    wait_until(lambda: zray.get(gate.got_by_thread.remote()) == 1)


def test_only_a_method_that_waits_for_its_own_call_is_reported_as_a_deadlock():
    def try_get(ref):
        try:
            return str(zray.get(ref, timeout=0.05))
        except TimeoutError as error:
            return str(error)

    def in_a_thread(ref):
        with concurrent.futures.ThreadPoolExecutor() as pool:
            return pool.submit(try_get, ref).result()

    gate = actor_class().remote()
    # Both calls are queued before the actor starts, so they precede its call to itself.
    gate.ask_self.remote("later")
    assert "deadlock" not in zray.get(gate.collect.remote(try_get))
    assert "deadlock" not in zray.get(gate.ask_self.remote(in_a_thread))
    assert "deadlock" in zray.get(gate.ask_self.remote(try_get))


def test_attributes_of_an_actor_cannot_be_set_or_read_through_its_handle():
    gate = actor_class().remote()
    with pytest.raises(AttributeError, match="would not reach the actor"):
        gate.limit = 5
    with pytest.raises(AttributeError, match=r"no method 'limit'.*cannot read attributes"):
        gate.limit
    with pytest.raises(AttributeError, match="did you mean 'current'"):
        gate.curent
    gate._tag = "of a library"
    with mock.patch.object(gate, "current", "a mock"):
        assert gate.current == "a mock"
    assert zray.get(gate.current.remote()) == 1


def test_using_a_ref_as_a_value_suggests_get():
    ref = zray.put(0)
    for operation in (operator.add, operator.truediv, operator.lt):
        for operands in ((ref, 1), (1.5, ref), (ref, ref)):
            with pytest.raises(TypeError, match=r"zray\.get\(ref\)"):
                operation(*operands)
    with pytest.warns(UserWarning, match=r"always true.*zray\.get\(ref\)"):
        assert ref

    class Lazy:
        def __radd__(self, other):
            return other

    assert ref + Lazy() is ref


def test_a_done_callback_outside_of_a_loop_names_the_alternatives():
    with pytest.raises(RuntimeError, match=r"zray\.embed\(\).*ref\.future\(\)"):
        zray.put(0).add_done_callback(print)


def test_the_error_for_a_generator_argument_omits_its_internals():
    stream = zray.remote(lambda: (yield)).remote()
    with pytest.raises(exceptions.SerializationError, match=r"at fault: args\[0\]\['a'\]\. Leave"):
        zray.remote(lambda _value: None).remote({"a": stream})


@pytest.mark.parametrize("how", ["exit", "drop"])
@pytest.mark.parametrize(
    "options", [{}, {"isolation": "shared"}, {"concurrency_groups": {"io": 1}}], ids=str
)
def test_an_async_shutdown_hook_runs_on_the_loop_of_its_actor(tmp_path, options, how):
    class Service:
        async def open(self):
            self.loop = asyncio.get_running_loop()

        async def exit(self):
            zray.actor.exit_actor()

        async def __ray_shutdown__(self):
            value = await zray.remote(num_cpus=0)(lambda: 7).remote()
            (tmp_path / "draft").write_text(f"{value} {asyncio.get_running_loop() is self.loop}")
            (tmp_path / "draft").rename(tmp_path / "closed")

    service = zray.remote(**options)(Service).remote() if options else zray.remote(Service).remote()
    zray.get(service.open.remote())
    if how == "exit":
        service.exit.remote()
    else:
        del service
    wait_until(lambda: zray.get(zray.put(1)) and (tmp_path / "closed").exists())
    assert (tmp_path / "closed").read_text() == "7 True"


def test_get_actor_explains_why_a_lookup_failed():
    def why(name):
        try:
            zray.get_actor(name)
        except exceptions.ActorNotFoundError as error:
            return str(error)
        return ""

    assert "knows no actor of that name" in why("never")
    elsewhere = actor_class(name="far", namespace="other").remote()
    assert why("far").endswith("pass namespace='other'")
    del elsewhere
    zray.get(actor_class(name="dropped").remote().current.remote())
    wait_until(lambda: zray.get(zray.put(1)) and why("dropped"))
    assert "its last handle was dropped" in why("dropped")
    assert 'lifetime="detached"' in why("dropped")
