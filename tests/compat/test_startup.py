"""Tests the startup and exit of actors and workers: async __init__, max_calls, logging."""

import asyncio
import json
import os
import subprocess
import sys
import types

import pytest

import zray as ray
from tests.waiting import wait_until


class Slow:
    async def __init__(self, value, error=None):
        for _ in range(10):
            await asyncio.sleep(0)
        if error is not None:
            raise error
        self.value = value

    def plain(self):
        return self.value

    async def awaits(self):
        await asyncio.sleep(0)
        return self.value + 1


@pytest.mark.parametrize("isolation", ["process", "shared"])
def test_calls_wait_for_an_init_that_awaits(isolation):
    actor = ray.remote(Slow).options(isolation=isolation).remote(5)
    assert ray.get([actor.plain.remote(), actor.awaits.remote()], timeout=20) == [5, 6]


@pytest.mark.parametrize("isolation", ["process", "shared"])
def test_a_failing_async_init_kills_the_actor(isolation):
    actor = ray.remote(Slow).options(isolation=isolation).remote(5, ValueError("no such value"))
    with pytest.raises(ray.exceptions.ActorDiedError, match="no such value"):
        ray.get(actor.plain.remote(), timeout=20)


def test_an_actor_dropped_during_its_async_init_exits(tmp_path):
    began, ended, may_end = tmp_path / "began", tmp_path / "ended", tmp_path / "may_end"

    @ray.remote
    class Waits:
        async def __init__(self):
            import atexit

            atexit.register(ended.touch)
            began.touch()
            await asyncio.to_thread(wait_until, may_end.exists)

    actor = Waits.remote()
    wait_until(began.exists)
    del actor
    may_end.touch()
    wait_until(ended.exists)


def test_a_task_that_cannot_be_loaded_reports_the_reason():
    """This includes the first task of a worker."""
    module = types.ModuleType("module_of_the_driver_only")
    exec("def function(): return 1", vars(module))
    sys.modules[module.__name__] = module
    where = ray.remote(lambda _item: os.getcwd())
    try:
        for ref in [ray.remote(module.function).remote() for _ in range(8)]:
            with pytest.raises(ray.exceptions.SerializationError, match=module.__name__):
                ray.get(ref, timeout=20)
    finally:
        del sys.modules[module.__name__]
    # Later tasks on these workers still run in the driver's directory.
    assert set(ray.get(where.map(range(100)), timeout=20)) == {os.getcwd()}


def test_a_worker_with_max_calls_stays_until_its_child_tasks_finish(tmp_path):
    may_end = tmp_path / "may_end"

    @ray.remote(num_cpus=0)
    def inner():
        wait_until(may_end.exists, 30)
        return os.getpid()

    @ray.remote(max_calls=1)
    def outer():
        return os.getpid(), inner.remote()

    pid, ref = ray.get(outer.remote(), timeout=20)
    # The next task runs, so the first task's worker has been told to exit.
    assert ray.get(outer.remote(), timeout=20)[0] != pid
    may_end.touch()
    assert ray.get(ref, timeout=20) != pid


def test_a_worker_with_max_calls_stays_until_its_actor_calls_have_run(tmp_path):
    may_start = tmp_path / "may_start"

    @ray.remote(num_cpus=0)
    class Sink:
        def __init__(self, _started):
            self.size = 0

        def take(self, data=b""):
            self.size += len(data)
            return self.size

    @ray.remote(max_calls=1)
    def send(sink):
        sink.take.remote(bytes(1 << 20))
        return os.getpid()

    # The calls stay in their workers as long as the actor waits for its argument.
    gate = ray.remote(num_cpus=0)(lambda: wait_until(may_start.exists, 30))
    sink = Sink.remote(gate.remote())
    pid = ray.get(send.remote(sink), timeout=20)
    assert ray.get(send.remote(sink), timeout=20) != pid
    may_start.touch()
    wait_until(lambda: ray.get(sink.take.remote(), timeout=20) == 2 << 20, 20)


@pytest.mark.slow
def test_retiring_workers_do_not_lose_their_child_tasks():
    @ray.remote(num_cpus=0.1)
    def inner():
        return 1

    @ray.remote(max_calls=1, max_retries=0)
    def outer():
        return [inner.remote()]

    for _ in range(5):
        nested = ray.get([outer.remote() for _ in range(10)], timeout=20)
        assert ray.get([ref for [ref] in nested], timeout=20) == [1] * 10


LOGS = """
import logging, zray as ray

@ray.remote
class Logs:
    def log(self):
        logging.getLogger("mine").info("of an actor", extra={"user": 7})

ray.init(num_cpus=1, logging_config=ray.LoggingConfig("JSON", "INFO", ["name"]))
ray.get(Logs.remote().log.remote())
logging.info("of the driver")
"""


@pytest.mark.usefixtures("own_nodes")
def test_logging_config_applies_to_all_processes_of_a_job():
    done = subprocess.run(
        [sys.executable, "-c", LOGS], capture_output=True, text=True, timeout=50, check=True
    )
    lines = [line[line.index("{") :] for line in done.stderr.splitlines() if "{" in line]
    told = {record["message"]: record for record in map(json.loads, lines)}
    actor, driver = told["of an actor"], told["of the driver"]
    assert (actor["name"], actor["user"], actor["levelname"]) == ("mine", 7, "INFO")
    assert actor["job_id"] == driver["job_id"]
    assert actor["actor_id"]
    assert "actor_id" not in driver


def test_an_invalid_logging_config_is_rejected():
    for wrong in ({"encoding": "XML"}, {"additional_log_standard_attrs": ["colour"]}):
        with pytest.raises(ValueError, match="LoggingConfig"):
            ray.LoggingConfig(**wrong)
