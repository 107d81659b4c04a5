"""The actor classes of the behaviour suite, and the program that serves objects of them.

Workers import this module, so it imports little.
"""

import asyncio
import os
import sys

import zray
from tests.waiting import wait_until

RETRIES = {"retry_exceptions": [ConnectionError], "max_task_retries": 2}
NAMESPACE = "behaviour"


class Plain:
    def __init__(self, _key=None):
        self.rows = []

    def add(self, row):
        self.rows.append(row)
        return row

    def read(self):
        return self.rows

    def echo(self, value):
        if isinstance(value, Exception):
            raise value
        return value

    def on_message(self, key, value):
        self.rows.append((key, value))

    def hold(self, folder, name):
        (folder / name).touch()
        context = zray.get_runtime_context()
        wait_until(lambda: (folder / "open").exists() or context.is_canceled(), 60)

    def wait_for(self, refs):
        return zray.get(refs)

    def report(self, progress, refs):
        zray.set_progress(progress)
        return zray.get(refs)

    def items(self, values):
        for value in values:
            yield Plain.echo(self, value)

    def _attempt(self, name, failures):
        self.rows.append(name)
        if self.rows.count(name) <= failures:
            raise ConnectionError(name)
        return self.rows.count(name)

    @zray.method(**RETRIES)
    def flaky(self, name, failures):
        return self._attempt(name, failures)

    @zray.method(**RETRIES)
    def flaky_items(self, name, failures):
        yield "first"
        yield self._attempt(name, failures)

    def crash_once(self, marker):
        self.rows.append("crash")
        if not marker.exists():
            marker.touch()
            os._exit(1)

    def leave(self):
        zray.actor.exit_actor()

    def was_restarted(self):
        return zray.get_runtime_context().was_current_actor_reconstructed

    def is_current(self, handle):
        return zray.get_runtime_context().current_actor == handle

    def remind(self, row):
        zray.get_runtime_context().current_actor.add.options(after=0.01).remote(row)


class Async(Plain):
    """add() stays synchronous, because the event loop runs such methods on another path."""

    async def read(self):
        return self.rows

    async def echo(self, value):
        await asyncio.sleep(0)
        return Plain.echo(self, value)

    async def hold(self, folder, name):
        (folder / name).touch()
        while not (folder / "open").exists():
            await asyncio.sleep(0.005)

    async def report(self, progress, refs):
        zray.set_progress(progress)
        return [await each for each in refs]

    async def items(self, values):
        for value in values:
            yield await self.echo(value)

    @zray.method(**RETRIES)
    async def flaky(self, name, failures):
        return self._attempt(name, failures)

    @zray.method(**RETRIES)
    async def flaky_items(self, name, failures):
        yield "first"
        yield self._attempt(name, failures)

    async def leave(self):
        zray.actor.exit_actor()


class Batching(Plain):
    @zray.method(batch_size=4, batch_wait=1e6)
    def add_all(self, row):
        self.rows += row
        return [(each, len(row)) for each in row]

    @zray.method(batch_size=4, batch_wait=0.01)
    def echo_all(self, value):
        return value


class AsyncBatching(Async, Batching):
    @zray.method(batch_size=4, batch_wait=1e6)
    async def add_all(self, row):
        return Batching.add_all(self, row)


class Reading(Plain):
    @zray.method(read_only=True)
    def view(self):
        self.rows.append("dropped")
        return self.rows[:-1], zray.get_runtime_context().progress


class AsyncReading(Async, Reading):
    @zray.method(read_only=True)
    async def view(self):
        await asyncio.sleep(0)
        return Reading.view(self)


class Storing(Plain):
    def __init__(self, _key=None):
        self.rows, self.users = zray.StoredList(), zray.StoredDict()

    def visit(self, name):
        self.users.setdefault(name, {"count": 0})["count"] += 1
        return self.users


class AsyncStoring(Async, Storing):
    pass


class Upgraded(Plain):
    def count(self):
        return len(self.rows)


class Server:
    def __init__(self, session):
        self._session = session

    async def serve(self, name, cls, options):
        self._session.serve(name, cls(), **options)


async def serve(address):
    """Serve objects on request, until stdin is closed."""
    closed = asyncio.Event()
    asyncio.get_running_loop().add_reader(0, closed.set)
    async with zray.embed(address, namespace=NAMESPACE) as session:
        session.serve("server", Server(session))
        print("ready", flush=True)
        await closed.wait()


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1]))
