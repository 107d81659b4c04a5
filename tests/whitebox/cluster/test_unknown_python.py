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
