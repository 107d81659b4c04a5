"""A ROUTER echo service for the embedding benchmark, with or without zray in its loop.

Run it as ``python -m scripts.bench.embedded_service ENDPOINT [DIRECTORY]``. It polls one extra
descriptor: zray's, or one that is never readable. The request "cpu" returns its thread's CPU
seconds. The request "turns" toggles the timing of process() and returns the samples.
"""

import json
import os
import sys
import time

import zmq

import zray
from zray.embedding.embedded import Embedded

_AT_A_TIME = 100
"""The most messages handled between two polls."""


class Echo:
    """The object that the service offers to the cluster."""

    def back(self, value: int) -> int:
        return value


def main(endpoint: str, directory: str | None = None) -> None:
    """Serve until killed."""
    router = zmq.Context().socket(zmq.ROUTER)
    router.bind(endpoint)
    poller = zmq.Poller()
    poller.register(router, zmq.POLLIN)
    embedded = None
    if directory is None:
        poller.register(os.eventfd(0), zmq.POLLIN)
    else:
        embedded = zray.embed(directory, namespace="bench")
        embedded.serve("echo", Echo())
        poller.register(embedded, zmq.POLLIN)
    turns = Turns()
    while True:
        for source, _event in poller.poll():
            if source is router:
                _answer(router, turns)
            elif embedded is not None:
                if turns.are_noted:  # Reading the thread's CPU time costs as much as a receive.
                    turns.note(embedded)
                else:
                    embedded.process()


class Turns:
    """Records the CPU time of each process() call, if enabled."""

    def __init__(self) -> None:
        self.are_noted = False
        self._seconds: list[float] = []

    def note(self, embedded: Embedded) -> None:
        """Call process() and record its CPU time."""
        began = time.thread_time()
        embedded.process()
        self._seconds.append(time.thread_time() - began)

    def asked(self) -> list[float]:
        """Toggle recording, and return the samples so far."""
        self.are_noted = not self.are_noted
        seconds, self._seconds = self._seconds, []
        return seconds


def _answer(router: zmq.Socket[bytes], turns: Turns) -> None:
    for _ in range(_AT_A_TIME):
        try:
            frames = router.recv_multipart(zmq.DONTWAIT)
        except zmq.Again:
            return
        if frames[-1] == b"cpu":
            frames[-1] = json.dumps(time.thread_time()).encode()
        elif frames[-1] == b"turns":
            frames[-1] = json.dumps(turns.asked()).encode()
        router.send_multipart(frames)


if __name__ == "__main__":
    main(*sys.argv[1:])
