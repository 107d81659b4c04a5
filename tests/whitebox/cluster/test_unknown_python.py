"""Tests that each inspection takes its safe branch on a version of Python that zray does not know.

A sitecustomize module imitates such a version in the driver, the node and the workers. It also
makes `dis` fail for zray's modules that would otherwise interpret bytecode.
"""

import textwrap

import pytest

pytestmark = pytest.mark.introspection

LATER_PYTHON = """
import atexit, dis, sys
from zray.host import interpreter
interpreter.is_known = False
del atexit._run_exitfuncs

def refusing(read):
    def refuse(*args, **kwargs):
        caller = sys._getframe(1).f_globals["__name__"]
        assert not caller.endswith((".bytecode", ".sentinels", ".snapshots")), caller
        return read(*args, **kwargs)
    return refuse

dis.Bytecode, dis.get_instructions = refusing(dis.Bytecode), refusing(dis.get_instructions)
"""
PRELUDE = """
import asyncio, queue, threading
import numpy, pytest, zray
zray.init(num_cpus=2)

def get(reference):
    return zray.get(reference, timeout=60)
"""


def run(place, program):
    """Run a program with an embedded node, and return what its processes have printed."""
    folder = place.program(LATER_PYTHON, "sitecustomize.py", "site").parent
    env = {"PYTHONPATH": str(folder)}
    child = place.launch(PRELUDE + textwrap.dedent(program), embedded=True, env=env)
    output = "".join(child.communicate(timeout=100))
    assert child.returncode == 0, output
    return output


def test_values_and_code_arrive_as_on_a_known_version(place):
    program = """
        from zray.util.multiprocessing import Pool
        MISSING, seen = object(), []

        class Box:
            LIMIT = 1
            def read(self, value=MISSING):
                return self.LIMIT if value is MISSING else value

        def count(item):
            seen.append(item)
            return len(seen)

        call = zray.remote(lambda function: function())
        for Box.LIMIT in range(3):
            assert get(call.remote(Box().read)) == Box.LIMIT
        assert [get(call.remote(lambda: n)) for n in range(3)] == [0, 1, 2]
        with Pool(1) as pool:
            assert [pool.apply(count, (0,)) for _ in range(3)] == [1, 2, 3]
        stored = zray.put(numpy.ones(1 << 18))
        assert [get(stored).sum() for _ in range(3)] == [1 << 18] * 3
        assert not get(call.remote(lambda: zray.host.interpreter.is_known))
    """
    assert run(place, program) == ""


@pytest.mark.parametrize(
    "create",
    [
        "target = actor = zray.remote(Shop).remote()",
        "target = actor = zray.remote(recovery='state')(Shop).remote()",
        "target = zray.KeyedActors(Shop, name='shops', shards=1); actor = target[1]",
    ],
    ids=["async", "state", "key"],
)
def test_an_upgrade_waits_for_every_task_and_then_warns(place, create):
    program = f"""
        class Shop:
            def __init__(self, key=None):
                self.done = []
            def __zray_start__(self):
                self.orders = asyncio.Queue()
                self.task = asyncio.create_task(self.work())
            async def work(self):
                while True:
                    order = await self.orders.get()
                    await asyncio.sleep(1.5)
                    self.done.append(order)
            async def accept(self, order):
                self.orders.put_nowait(order)
            async def finished(self):
                return self.done

        class NewShop(Shop):
            pass

        {create}
        get(actor.accept.remote("tea"))
        zray.upgrade(target, NewShop, drain_timeout=4)
        assert get(actor.finished.remote()) == ["tea"]
    """
    assert "asyncio task Shop.work is cancelled" in run(place, program)


def test_an_upgrade_warns_of_a_thread_and_is_silent_without_background_work(place):
    program = """
        class Idle:
            async def ping(self):
                pass

        class Reader:
            def __zray_start__(self):
                self.items = queue.Queue()
                threading.Thread(target=self.items.get, name="reader", daemon=True).start()

        class Started(Idle):
            def __zray_start__(self):
                self.lock = asyncio.Lock()

        for cls, slots in ((Idle, 9), (Started, 9), (Reader, 2)):
            zray.upgrade(zray.remote(max_concurrency=slots)(cls).remote(), cls, drain_timeout=1)
    """
    (warning,) = run(place, program).splitlines()
    assert "thread 'reader' is still running" in warning


def test_only_a_wait_that_zray_has_recorded_itself_is_a_deadlock(place):
    program = """
        def me():
            return zray.get_runtime_context().current_actor

        class Plain:
            def ping(self):
                pass
            def wait(self):
                zray.get(me().ping.remote())

        class Async:
            async def ping(self):
                pass
            async def wait(self):
                await asyncio.gather(me().ping.remote())
            async def wait_for_event(self):
                await asyncio.Event().wait()

        with pytest.raises(zray.errors.DeadlockError):
            get(zray.remote(Plain).remote().wait.remote())
        actors = [zray.remote(max_concurrency=1)(Async).remote() for _ in range(2)]
        get([each.ping.remote() for each in actors])
        waits = [actors[0].wait.remote(), actors[1].wait_for_event.remote()]
        assert not zray.wait(waits, timeout=3)[0]
    """
    assert "Traceback" not in run(place, program)
