"""Tests the services of example_services.py through a node restart, a burst and SIGTERM.

Each test runs all three on one node, where each has two slots of a resource of its own.
"""

import json
import signal
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

import zray
from tests.cluster.nodes import Place
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("example_services.py").read_text(encoding="utf-8")
SOCKETS = {"feed": (zmq.PUB, zmq.SUB), "router": (zmq.DEALER,), "stage": (zmq.PUSH, zmq.PULL)}
RESOURCES = ("--resources", json.dumps(dict.fromkeys(SOCKETS, 2)))
WORK_S, CAPACITY_PER_S, FOREVER_S = 0.1, 20, 600.0


class Service:
    """A running service and its client."""

    def __init__(self, place: Place, context: zmq.Context[Any], kind: str) -> None:
        self.kind = kind
        self.sockets = [context.socket(each) for each in SOCKETS[kind]]
        endpoints = [f"ipc://{place.folder}/{kind}{n}" for n in range(len(self.sockets))]
        for socket, endpoint in zip(self.sockets, endpoints, strict=True):
            socket.bind(endpoint)
        if kind == "feed":
            self.sockets[1].subscribe(b"")
        self.process = place.launch(PROGRAM, kind, *endpoints)
        self.sent = 0
        self.answers: dict[int, str] = {}

    def send(self, work_s: float = 0.0, timeout_s: float = FOREVER_S) -> int:
        self.sent += 1
        self.sockets[0].send_json([self.sent, work_s, time.monotonic() + timeout_s])
        return self.sent

    def receive(self, timeout_ms: int = 0) -> dict[int, str]:
        while self.sockets[-1].poll(timeout_ms):
            (request_id, status), timeout_ms = self.sockets[-1].recv_json(), 0
            assert request_id not in self.answers, f"{self.kind} has answered twice"
            self.answers[request_id] = status
        return self.answers

    def statuses(self, request_ids: list[int]) -> Counter[str]:
        wait_until(lambda: self.receive().keys() >= {*request_ids}, what=f"{self.kind}'s answers")
        return Counter(self.answers[each] for each in request_ids)

    def await_success(self) -> None:
        """Send requests until one succeeds. PUB drops messages until its peer has subscribed."""
        first = self.sent + 1

        def has_succeeded() -> bool:
            last, answers = self.send(), self.receive(300)
            return any(answers.get(each) == "ok" for each in range(first, last + 1))

        wait_until(has_succeeded, 40)

    def taken(self) -> int:
        return zray.get(zray.get_actor(self.kind).get.remote(), timeout=30)


@pytest.fixture
def services(place: Place) -> Iterator[list[Service]]:
    place.start(*RESOURCES)
    context: zmq.Context[Any] = zmq.Context()
    made = [Service(place, context, kind) for kind in SOCKETS]
    try:
        zray.init(str(place.node), namespace="default")
        for service in made:
            service.await_success()
        yield made
    finally:
        zray.shutdown()
        context.destroy(linger=0)


def send_and_await_intake(service: Service, works_s: list[float]) -> list[int]:
    service.statuses([service.send()])  # The service has taken all earlier requests.
    taken = service.taken()
    request_ids = [service.send(work_s) for work_s in works_s]
    wait_until(lambda: service.taken() >= taken + len(works_s), what="the intake")
    return request_ids


def test_services_survive_the_death_and_restart_of_their_node(place: Place, services):
    unfinished = [send_and_await_intake(each, [FOREVER_S] * 5) for each in services]
    taken = [each.taken() for each in services]
    place.node_process(str(place.node)).kill()
    for service, request_ids in zip(services, unfinished, strict=True):
        assert service.statuses(request_ids) == {"NodeDiedError": 5}
    *others, stage = services
    for service in others:
        assert service.statuses([service.send()]) == {"NodeDiedError": 1}
    paused = stage.send()
    zray.shutdown()
    place.await_no_process()  # In particular, no service has started a private node.
    place.start(*RESOURCES)
    zray.init(str(place.node), namespace="default")
    assert stage.statuses([paused]) == {"ok": 1}
    for service, before in zip(services, taken, strict=True):
        service.await_success()
        assert service.taken() > before, "the same object is served again"


def test_services_account_for_every_message_on_sigterm(services):
    requests = [send_and_await_intake(each, [WORK_S] * 4 + [FOREVER_S] * 3) for each in services]
    for service in services:
        service.process.send_signal(signal.SIGTERM)
    for service, request_ids in zip(services, requests, strict=True):
        out, err = service.process.communicate(timeout=60)
        assert (service.process.returncode, err) == (0, "")
        statuses, report = service.statuses(request_ids), json.loads(out)
        assert statuses.keys() == {"ok", "TaskCancelledError"}
        assert report["cancelled"] == statuses["TaskCancelledError"] >= 3
        assert report["taken"] >= len(service.answers)


def send_at_rate(services: list[Service], per_s: float, seconds: float) -> list[list[int]]:
    sent: list[list[int]] = [[] for _ in services]
    began = time.monotonic()
    for index in range(int(per_s * seconds)):
        while (left_s := began + index / per_s - time.monotonic()) > 0:
            services[0].receive(max(1, int(left_s * 1000)))
        for service, request_ids in zip(services, sent, strict=True):
            request_ids.append(service.send(WORK_S, timeout_s=1.5))
    return sent


def test_services_answer_in_time_within_two_seconds_after_a_threefold_burst(services):
    """Without limits and deadlines, the burst would leave a backlog of 6 s."""
    burst = send_at_rate(services, 3 * CAPACITY_PER_S, 3.0)
    send_at_rate(services, CAPACITY_PER_S / 4, 2.0)
    measured = send_at_rate(services, CAPACITY_PER_S / 2, 2.0)
    for service, overload, request_ids in zip(services, burst, measured, strict=True):
        assert service.statuses(overload)["ok"] < len(overload), "the burst was no overload"
        statuses = service.statuses(request_ids)
        assert statuses["ok"] >= 0.95 * len(request_ids), (service.kind, statuses)
