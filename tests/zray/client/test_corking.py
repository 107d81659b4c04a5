"""Tests when a driver sends the calls of coroutines that resume in the same loop iteration."""

import asyncio
import pickle
from types import SimpleNamespace

from tests.offline import OfflineClient
from zray.client.asyncio_futures import asyncio_future_of
from zray.client.object_waiter import ObjectWaiter


class Client(OfflineClient):
    """A client whose flush timer never fires, and whose last flush is always long ago."""

    def __init__(self):
        super().__init__()
        self.waiter = ObjectWaiter(self.connection, self.sender, self.receiver, hooks=self.hooks)
        self.getter = SimpleNamespace(get_one=lambda ref, _timeout_s: ref.key)
        self.sender._send_outbox = self._send
        self.messages = []

    def _send(self):
        self.messages.append([*self.session.actors.dirty])
        self.session.actors.dirty.clear()

    def submit(self, number):
        self.session.actors.dirty[number] = None
        self.sender.submitted()

    def future(self, number):
        return asyncio_future_of(SimpleNamespace(client=self, key=number))

    def resume(self, count, then):
        """Deliver the replies of `count` coroutines at once. Each calls `then` with a number."""

        async def request(number):
            await self.future(number)
            then(number + 10)

        async def main():
            requests = asyncio.gather(*map(request, range(count)))
            await asyncio.sleep(0)
            self.session.results.update(dict.fromkeys(range(count), pickle.dumps(None)))
            self.session.references.arrivals.extend(range(count))
            self.session.after_arrival()
            await requests

        asyncio.run(main())


def test_the_awaited_calls_share_one_message():
    client = Client()
    client.resume(3, lambda number: (client.submit(number), client.future(number)))
    assert client.messages == [[10, 11, 12]]


def test_the_one_way_calls_leave_without_the_timer():
    client = Client()
    client.resume(3, client.submit)
    assert client.messages == [[10, 11, 12]]


def test_a_lone_call_leaves_at_once():
    def submit(number):
        client.submit(number)
        assert client.messages == [[number]]

    client = Client()
    client.resume(3, lambda _number: None)
    client.session.results.clear()
    client.resume(1, submit)


def test_the_timer_replaces_a_loop_that_has_blocked():
    client = Client()
    client.sender.cork()
    client.submit(1)
    assert not client.messages
    client.periodic.run()
    assert client.messages == [[1]]
    assert not client.sender.is_corked
