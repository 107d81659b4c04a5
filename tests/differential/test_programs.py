"""Whole programs for what an item cannot express: edits in the driver, and calls of zray.

Each program asserts what plain Python gives. A healthy one prints nothing.
"""

import subprocess
import sys
from textwrap import dedent

import pytest

from tests.printed import without_preload_advice

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]

PRELUDE = """
import asyncio, sys, time, zray
from pathlib import Path
ADDRESS, PLACED = sys.argv[1], {"label_selector": {"role": "worker"}}
def get(ref):
    return zray.get(ref, timeout=60)
def wait_for_warning(text):
    deadline = time.monotonic() + 30
    while text not in Path("output").read_text():
        assert time.monotonic() < deadline, f"no warning contains {text!r}"
        time.sleep(0.02)
"""
LOOPS = {
    "asyncio": "",
    "uvloop": "import asyncio, uvloop\nasyncio.set_event_loop_policy(uvloop.EventLoopPolicy())",
}


@pytest.fixture(params=["node", "cluster"])
def run(request, addresses, tmp_path):
    """Return a function that runs a script beside the given modules, and returns its output."""

    def run(script, **modules):
        for name, text in (modules | {"main": PRELUDE + dedent(script)}).items():
            (tmp_path / f"{name}.py").write_text(text)
        return python(tmp_path, "main.py", addresses[request.param])

    return run


def python(folder, *args):
    with (folder / "output").open("w") as file:
        status = subprocess.call(
            [sys.executable, "-u", *args], cwd=folder, stdout=file, stderr=file
        )
    output = (folder / "output").read_text()
    assert status == 0, output
    return without_preload_advice(output)


def test_a_function_keeps_its_globals_beside_many_large_functions(run):
    assert not run("""
        import random
        zray.init(ADDRESS, runtime_env={"env_vars": {"WORKER": "own"}})
        rng = random.Random(1)
        def sample():
            return rng.random()
        def lookup_in(table):
            return zray.remote(**PLACED)(lambda: len(table))
        task, samples = zray.remote(**PLACED)(sample), []
        lookups = [lookup_in(bytes([number]) * 400_000) for number in range(20)]
        for _ in range(3):
            samples.append(get(task.remote()))
            for lookup in lookups:
                get(lookup.remote())
        assert samples == [sample() for _ in range(3)], samples
    """)


def test_a_key_finds_another_key_by_name_without_a_stall(run):
    assert not run("""
        class Account:
            def __init__(self, key):
                self.balance = 100
            def add(self, amount):
                self.balance += amount
                return self.balance
            def pay(self, other):
                return self.add(-1), get(zray.get_actor("accounts")[other].add.remote(1))
        zray.init(ADDRESS)
        accounts = zray.KeyedActors(Account, name="accounts", shards=1, **PLACED)
        assert get(accounts["a"].pay.remote("b")) == (99, 101)
    """)


def test_an_edit_during_a_job_leaves_a_valid_numba_cache(run, tmp_path):
    script = """
        zray.init(ADDRESS)
        path = Path("kernel.py")
        path.write_text(path.read_text().replace("2.0", "300.0"))
        @zray.remote(**PLACED)
        def work():
            import kernel
            return kernel.scale(1.0)
        assert get(work.remote()) in (2.0, 300.0)  # A cluster runs the job's snapshot.
    """
    run(script, kernel="import numba\n@numba.njit(cache=True)\ndef scale(x): return x * 2.0\n")
    assert python(tmp_path, "-c", "import kernel; print(kernel.scale(1.0))") == "300.0\n"


def test_an_edit_before_init_changes_no_result_without_a_warning(run):
    script = """
        import physics
        Path("physics.py").write_text("def step(dt=500): return dt")
        zray.init(ADDRESS)
        if get(zray.remote(**PLACED)(physics.step).remote()) != physics.step():
            wait_for_warning("physics")
    """
    run(script, physics="def step(dt=3): return dt")


def test_an_argument_of_a_redefined_class_runs_no_old_code_without_a_warning(run):
    run("""
        class Discount:
            def apply(self, price):
                return price - 10
        @zray.remote(recovery="state", **PLACED)
        class Shop:
            def quote(self, rule=None):
                return (rule or Discount()).apply(100)
        zray.init(ADDRESS)
        shop = Shop.remote()
        get(shop.quote.remote(Discount()))
        class Discount:
            def apply(self, price):
                return price - 50
        if get(shop.quote.remote(Discount())) != Discount().apply(100):
            wait_for_warning("Discount")
    """)


@pytest.mark.parametrize("loop", LOOPS)
def test_a_cycle_of_waits_under_a_timeout_raises_timeout_error(run, loop):
    script = """
        class Peer:
            def __init__(self, key):
                pass
            async def ping(self):
                pass
            async def call_back(self, caller):
                await caller.ping.remote()
            async def ask(self, other, me):
                try:
                    async with asyncio.timeout(3):  # The first deadlock probe starts after 1 s.
                        await other.call_back.remote(me)
                except TimeoutError:
                    return "timeout"
        zray.init(ADDRESS, preload=["policy"])
        peers = [zray.KeyedActors(Peer, name=name, shards=1, **PLACED) for name in "ab"]
        first, second = peers[0][1], peers[1][2]
        get(second.ping.remote())
        assert get(first.ask.remote(second, first)) == "timeout"
        get(second.ping.remote())
    """
    assert not run(script, policy=LOOPS[loop])


@pytest.mark.parametrize("loop", LOOPS)
def test_a_failure_in_a_gather_that_nothing_awaits_is_a_crash(run, loop):
    script = """
        @zray.remote(restart_policy=zray.RestartPolicy(0, on=ConnectionError), **PLACED)
        class Feed:
            async def follow(self):
                raise ConnectionError("the feed is gone")
            async def start(self):
                self.loops = asyncio.gather(self.follow(), asyncio.Event().wait())
        zray.init(ADDRESS, preload=["policy"])
        feed = Feed.remote()
        zray.wait([feed.start.remote()])
        wait_for_warning("the feed is gone")
        get(zray.watch(feed))
    """
    run(script, policy=LOOPS[loop])


def test_the_first_actor_of_a_job_follows_a_preloaded_loop_policy(run):
    script = """
        @zray.remote(**PLACED)
        class Service:
            async def loop(self):
                return type(asyncio.get_running_loop()).__module__
        zray.init(ADDRESS, preload=["policy"])
        assert get(Service.remote().loop.remote()) == "uvloop"
    """
    assert not run(script, policy=LOOPS["uvloop"])


def test_a_state_that_becomes_unpicklable_fails_its_call(run):
    run("""
        import threading
        @zray.remote(recovery="state", **PLACED)
        class Guarded:
            def open(self):
                self.lock = threading.Lock()
        zray.init(ADDRESS)
        guarded = Guarded.remote()
        try:
            get(guarded.open.remote())
        except zray.errors.SerializationError as error:
            assert "self.lock" in str(error)
        else:
            raise AssertionError("the call was answered")
    """)


def test_async_calls_begin_with_the_context_of_init_and_do_not_share_it(run):
    assert not run("""
        import decimal
        zray.init(ADDRESS)

        @zray.remote(**PLACED)
        class Money:
            def __init__(self):
                decimal.getcontext().prec = 3
                self.both = asyncio.Barrier(2)

            async def third(self, more_digits):
                decimal.getcontext().prec += more_digits
                await self.both.wait()
                return str(decimal.Decimal(1) / 3)

        money = Money.remote()
        assert get([money.third.remote(each) for each in (0, 2)]) == ["0.333", "0.33333"]
        assert get([money.third.remote(0) for _ in range(2)]) == ["0.33333"] * 2
    """)
