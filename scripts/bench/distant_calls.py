"""Times tasks, calls and topics on the host "worker0" from the head. See distance.py."""

import json
import statistics
import sys
import time
import timeit
from functools import partial
from typing import Any

import numpy as np

import zray

SIZES = (0, 10_000, 30_000, 100_000, 400_000, 1_000_000, 4_000_000)


class Peer:
    def exchange(self, _argument: object, result_bytes: int) -> Any:
        return np.ones(result_bytes, np.uint8)

    def on_message(self, _key: str, _value: int) -> None:
        pass

    def publish_per_s(self, seconds: float) -> float:
        topic, count, started = zray.topic("distance"), 0, time.perf_counter()
        while time.perf_counter() - started < seconds:
            topic.publish("", count)
            count += 1
        topic.flush()
        return (count - topic.dropped) / (time.perf_counter() - started)


def main(samples: int) -> None:
    zray.init("auto")
    peer_class: Any = zray.remote(num_cpus=0, resources={"worker0": 1})(Peer)
    peer, subscriber = peer_class.remote(), peer_class.remote()

    def call_ms(argument_bytes: int, result_bytes: int) -> float:
        call = partial(peer.exchange.remote, np.ones(argument_bytes, np.uint8), result_bytes)
        times = timeit.repeat(lambda: zray.get(call()), number=1, repeat=samples + 1)
        return statistics.median(times[1:]) * 1e3

    @zray.remote(resources={"worker0": 24})  # The host has 100, so four tasks run at a time.
    def task() -> None:
        time.sleep(0.01)

    def tasks_s(count: int) -> float:
        return timeit.timeit(lambda: zray.get([task.remote() for _ in range(count)]), number=1)

    calls = [(nbytes, call_ms(nbytes, 0), call_ms(0, nbytes)) for nbytes in SIZES]
    zray.topic("distance").subscribe(subscriber.on_message)
    zray.get(peer.publish_per_s.remote(0.2))
    tasks_s(40)
    streams = {
        "400 tasks of 10 ms on four workers, s": tasks_s(400),
        "messages published per s": zray.get(peer.publish_per_s.remote(0.5)),
    }
    zray.shutdown()
    print(json.dumps([calls, streams]))


if __name__ == "__main__":
    main(int(sys.argv[1]))
