"""Three ordinary pyzmq services with zray embedded: ``example_services.py KIND IN OUT``.

A request is the JSON of [id, seconds of work, deadline on this machine's monotonic clock]. Its
answer is [id, "ok" or the error's class]. On SIGTERM a service prints its counts.
"""

import asyncio
import json
import signal
import sys
import time

import zmq
import zmq.asyncio

import zray

KIND, *ENDPOINTS = sys.argv[1:]
DRAIN_S = 2.0


@zray.remote(num_cpus=0, resources={KIND: 1})
def work(_request, seconds):
    time.sleep(seconds)
    return "ok"


class Counts:
    def __init__(self):
        self.taken = 0

    def get(self):
        return self.taken


counts, stopping = Counts(), []


def submit(frame):
    counts.taken += 1
    request_id, seconds, deadline = json.loads(frame.bytes)
    timeout = max(deadline - time.monotonic(), 0.001)
    return request_id, work.options(timeout=timeout).remote(frame, seconds)


def poller_service(source, sink, *, pauses):
    """A PULL stage pauses its socket. A SUB feed keeps reading, and the limit sheds the excess."""

    def take():
        request_id, ref = submit(source.recv(copy=False))

        def answer(ref):
            error = ref.exception()
            sink.send_json([request_id, zray.get(ref) if error is None else type(error).__name__])

        ref.add_done_callback(answer)

    signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
    source.connect(ENDPOINTS[0])
    sink.connect(ENDPOINTS[1])
    embedded = zray.embed(reconnect=True, max_in_flight=16)
    embedded.serve(KIND, counts)
    poller = zmq.Poller()
    poller.register(embedded, zmq.POLLIN)
    while not stopping:
        poller.register(source, 0 if pauses and not embedded.has_capacity else zmq.POLLIN)
        for ready, _event in poller.poll(50):
            take() if ready is source else embedded.process()
    return embedded.close(drain=DRAIN_S)


async def router_service(router):
    """The limit is far away, so only the deadlines end an overload."""

    async def answer(client, request_id, ref):
        try:
            status = await ref
        except zray.exceptions.ZrayError as error:
            status = type(error).__name__
        await router.send_multipart([client, json.dumps([request_id, status]).encode()])

    async def receive():
        while True:
            client, frame = await router.recv_multipart(copy=False)
            answers.append(asyncio.create_task(answer(client, *submit(frame))))

    answers, stop = [], asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    router.connect(ENDPOINTS[0])
    async with zray.embed(reconnect=True, max_in_flight=1000) as embedded:
        embedded.serve(KIND, counts)
        receiving = asyncio.create_task(receive())
        await stop.wait()
        receiving.cancel()
        cancelled = await embedded.aclose(drain=DRAIN_S)
    await asyncio.gather(*answers)
    return cancelled


context = zmq.asyncio.Context() if KIND == "router" else zmq.Context()
if KIND == "router":
    sockets = [context.socket(zmq.ROUTER)]
    cancelled = asyncio.run(router_service(*sockets))
elif KIND == "feed":
    sockets = [context.socket(zmq.SUB), context.socket(zmq.PUB)]
    sockets[0].subscribe(b"")
    cancelled = poller_service(*sockets, pauses=False)
else:
    sockets = [context.socket(zmq.PULL), context.socket(zmq.PUSH)]
    cancelled = poller_service(*sockets, pauses=True)
context.destroy(linger=20_000)
print(json.dumps({"taken": counts.taken, "cancelled": cancelled}))
