"""Tests max_in_flight, close(drain=), reconnect=True and replicas of zray.embed()."""

import asyncio
import select
import signal
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import msgpack
import numpy as np
import pytest
import zmq

import zray
from tests.cluster.nodes import Place, line_of
from tests.cluster.programs import count_to, double, wait_for
from tests.cluster.test_embed import Prices, drive, outcome_of
from tests.cluster.test_gateway import start_gateway
from tests.leaks import Snapshot
from zray import errors

pytestmark = pytest.mark.usefixtures("own_nodes")

NEVER = "/nowhere/to/be/found"
REPLICA = """
import asyncio, os, signal, sys, zray

class Log:
    async def append(self, number):
        with open(sys.argv[1], "a") as file:
            print(number, file=file)
        await asyncio.sleep(0.005)
        return os.getpid()

async def main():
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with zray.embed(reconnect=True) as embedded:
        embedded.serve("log", Log(), replica=True)
        print("up", flush=True)
        await stop.wait()
        print(embedded.close(drain=30) + await embedded.aclose(drain=30))
    try:
        zray.put("A late coroutine must not start a session.")
    except zray.exceptions.NotInitializedError:
        return
    raise AssertionError

asyncio.run(main())
"""


@zray.remote(num_cpus=0)
class Counter:
    def __init__(self, start=0):
        self.count = start

    def add(self, amount=1):
        self.count += amount
        return self.count


@zray.remote
def add_through(handle):
    return zray.get(handle.add.remote())


@zray.remote
def echo(value):
    return value


def error_names(refs: list[Any]) -> list[str]:
    return [type(ref.exception()).__name__ for ref in refs]


def test_calls_beyond_the_limit_fail_through_their_refs(no_leaks: Snapshot, tmp_path):
    with zray.embed("local", num_cpus=2, max_in_flight=3) as embedded:
        counter, gate = Counter.remote(), tmp_path / "gate"
        first = wait_for.remote(str(gate))
        admitted = [first, echo.remote(first), counter.add.remote(len(NEVER))]
        assert (embedded.has_capacity, embedded.in_flight) == (False, 3)
        refused = [double.remote(1), counter.add.remote(), next(count_to.remote(2))]
        called: list[Any] = []
        for ref in refused:
            ref.add_done_callback(called.append)
        drive(embedded, lambda: len(called) == 3)
        assert error_names(called) == ["PendingCallsLimitError"] * 3
        gate.touch()
        drive(embedded, lambda: all(ref.done() for ref in admitted))
        assert (embedded.has_capacity, embedded.in_flight) == (True, 0)
        assert outcome_of(embedded, counter.add.remote(0)) == len(NEVER)
        frames = [zmq.Frame(b"tick"), zmq.Frame(bytes(1 << 20), copy=True)]
        assert outcome_of(embedded, echo.remote(frames)) == [b"tick", bytes(1 << 20)]


@pytest.mark.slow
def test_close_runs_every_callback_once_and_counts_the_cancelled_calls(no_leaks: Snapshot):
    embedded = zray.embed("local", num_cpus=2)
    assert zray.get(double.map(range(2)), timeout=30) == [0, 2]
    values: list[Any] = []
    cancelled: list[Any] = []

    def chain(ref):
        echo.remote(np.zeros(1 << 17) + zray.get(ref)).add_done_callback(
            lambda ref: values.append(zray.get(ref)[0])
        )

    def retry_once(ref):
        cancelled.append(ref)
        double.remote(1).add_done_callback(cancelled.append)

    double.remote(2).add_done_callback(chain)
    stuck = wait_for.remote(NEVER)
    stuck.add_done_callback(retry_once)
    echo.remote(stuck).add_done_callback(cancelled.append)
    assert (embedded.close(drain=3), embedded.close()) == (3, 0)
    assert (values, error_names(cancelled)) == ([4], ["TaskCancelledError"] * 3)
    assert (embedded.is_connected, embedded.has_capacity) == (False, False)
    stuck.add_done_callback(values.append)
    assert values[-1] is stuck


@pytest.mark.slow
def test_wait_for_capacity_pauses_a_burst(no_leaks: Snapshot):
    async def once(_embedded, number):
        return await echo.remote(number)

    async def twice(embedded, number):
        for _ in range(2):
            await embedded.wait_for_capacity()
            number = await echo.remote(number)
        return number

    async def main() -> None:
        async with zray.embed("local", num_cpus=2, max_in_flight=4) as embedded:
            for handle in (once, twice):
                handlers = []
                for number in range(50):
                    await embedded.wait_for_capacity()
                    handlers.append(asyncio.create_task(handle(embedded, number)))
                assert await asyncio.gather(*handlers) == [*range(50)]

    asyncio.run(main())


def test_a_drain_in_a_coroutine_delivers_values_and_ends_as_soon_as_all_is_done(no_leaks: Snapshot):
    async def main() -> None:
        async with zray.embed("local", num_cpus=2, max_in_flight=1) as embedded:
            large = asyncio.ensure_future(echo.remote(np.ones(1 << 17)))
            assert not embedded.has_capacity
            await embedded.wait_for_capacity()
            assert (await large).sum() == 1 << 17
            large = asyncio.ensure_future(echo.remote(np.ones(1 << 17)))
            await asyncio.sleep(0)
            began = time.monotonic()
            assert embedded.close(drain=60) == 0
            assert time.monotonic() - began < 30
            assert (await large).sum() == 1 << 17

    asyncio.run(main())


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"address": "local", "reconnect": True}, errors.OptionError),
        ({"reconnect": True}, errors.NodeStartError),
        ({"reconnect": 1}, errors.OptionError),
        ({"max_in_flight": 0}, errors.OptionError),
    ],
)
def test_invalid_options_start_no_node(no_leaks, monkeypatch, tmp_path, options, error):
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.delenv("ZRAY_ADDRESS", raising=False)
    with pytest.raises(error):
        zray.embed(**options)


def test_a_name_has_either_one_holder_or_replicas(no_leaks: Snapshot):
    with zray.embed("local", num_cpus=1) as embedded:
        embedded.serve("single", Prices())
        first, second = (embedded.serve("many", Prices(), replica=True) for _ in range(2))
        for name, replica in (("single", True), ("single", False), ("many", False)):
            with pytest.raises(errors.NameTakenError, match="replica=True"):
                embedded.serve(name, Prices(), replica=replica)
        with pytest.raises(errors.NameTakenError):
            Counter.options(name="many").remote()
        assert zray.util.list_named_actors() == ["many", "single"]
        assert {zray.get_actor("many") for _ in range(40)} == {first, second}
        zray.kill(first)
        late = first.quote.remote(echo.remote("tea"))
        assert [outcome_of(embedded, ref) for ref in (first.quote.remote("tea"), late)] == [3.5] * 2
        zray.kill(second)
        assert isinstance(outcome_of(embedded, first.quote.remote("tea")), errors.ActorDiedError)


@pytest.mark.long
@pytest.mark.slow
def test_what_a_reconnecting_session_keeps(place: Place):
    place.start()
    with zray.embed(str(place.node), reconnect=True) as embedded:
        descriptor, reconnects = embedded.fileno(), []
        embedded.add_reconnect_callback(lambda: reconnects.append(embedded.is_connected))
        prices, killed = embedded.serve("prices", Prices()), embedded.serve("killed", Prices())
        zray.kill(killed)
        named, unnamed = Counter.options(name="counter").remote(), Counter.remote()
        group = zray.ActorGroup(Counter, size=1, name="group")
        small, large = double.remote(2), echo.remote(np.ones(1 << 17))
        drive(embedded, lambda: small.done() and large.done())

        place.node_process(str(place.node)).kill()
        drive(embedded, lambda: not embedded.is_connected)
        refs = [double.remote(1), add_through.remote(named), named.add.remote(np.ones(1 << 17))]
        assert error_names([*refs, group.any.add.remote()]) == ["NodeDiedError"] * 4
        with pytest.raises(errors.NodeDiedError):
            zray.init(ignore_reinit_error=True)
        zray.topic("ticks").publish("key", 1)
        assert zray.topic("ticks").dropped == 1
        drive(embedded, lambda: not select.select([embedded], [], [], 0)[0])
        place.await_no_process()
        place.start()
        drive(embedded, lambda: reconnects)

        assert (embedded.fileno(), reconnects, embedded.has_capacity) == (descriptor, [True], True)
        assert zray.util.list_named_actors() == ["prices"]
        assert outcome_of(embedded, prices.quote.remote("tea")) == 3.5
        assert isinstance(outcome_of(embedded, named.add.remote()), errors.ActorDiedError)
        _new = Counter.options(name="counter").remote(10)
        _new_group = zray.ActorGroup(Counter, size=1, args=(20,), name="group")
        assert outcome_of(embedded, named.add.remote()) == 11
        assert outcome_of(embedded, add_through.remote(named)) == 12
        assert outcome_of(embedded, named.add.options(after=0.01).remote()) == 13
        assert outcome_of(embedded, group.any.add.remote()) == 21
        assert zray.get(small) == 4
        stale = [large, unnamed.add.remote(), echo.remote(small), echo.remote([unnamed])]
        assert error_names(stale) == ["NodeDiedError"] * 4


@pytest.fixture
def driver(place: Place) -> Iterator[None]:
    place.start()
    with zray.init(str(place.node), namespace="default"):
        yield


def start_replica(place: Place) -> subprocess.Popen[str]:
    replica = place.launch(REPLICA, str(place.folder / "log"))
    assert line_of(replica) == "up"
    return replica


@pytest.mark.slow
def test_a_rolling_release_runs_every_call_once_and_in_order(place: Place, driver):
    old = start_replica(place)
    log = zray.get_actor("log")
    _gateway, address = start_gateway(place, "--bind", "tcp://127.0.0.1:0", "--export", "log")
    refs, answers = [], []
    with zmq.Context() as context, context.socket(zmq.DEALER) as client:
        client.linger, client.rcvtimeo = 0, 30_000
        client.connect(address)

        def call_both() -> int:
            for _ in range(5):
                refs.append(log.append.remote(len(refs)))
                arguments = msgpack.packb([-len(refs)])
                client.send_multipart([b"ZR1", b"%d" % len(refs), b"log.append", arguments])
            while len(answers) < len(refs) - 20:
                answers.append(client.recv_multipart()[2])
            return zray.get(refs[max(0, len(refs) - 20)], timeout=30)

        while not answers:
            call_both()
        for _release in range(2):
            new = start_replica(place)
            old.send_signal(signal.SIGTERM)
            while call_both() != new.pid or old.poll() is None:
                pass
            assert old.communicate() == ("0\n", "")
            old = new
        answers += [client.recv_multipart()[2] for _ in range(len(refs) - len(answers))]
    assert (set(answers), len(set(zray.get(refs, timeout=30)))) == ({b"ok"}, 3)
    ran = [int(line) for line in (place.folder / "log").read_text().split()]
    assert [each for each in ran if each >= 0] == list(range(len(refs)))
    assert [-each for each in ran if each < 0] == list(range(1, len(refs) + 1))


def test_an_idle_handle_reaches_a_service_that_was_killed_and_restarted(place: Place, driver):
    old = start_replica(place)
    log = zray.get_actor("log")
    assert zray.get(log.append.remote(0), timeout=30) == old.pid
    old.kill()
    new = start_replica(place)
    assert zray.get(log.append.remote(1), timeout=30) == new.pid
    call = zray.remote(lambda log: zray.get(log.append.remote(2)))
    assert zray.get(call.remote(log), timeout=30) == new.pid
