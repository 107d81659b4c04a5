"""Items that use asyncio, threads and executors."""

import asyncio
import contextvars
import queue
import threading
from concurrent.futures import ThreadPoolExecutor

from harness.items import (
    BACKGROUND_WORK,
    OWN_LOOP,
    RESIDENT,
    SLOW,
    UNPICKLABLE,
    Refusal,
    call,
    item,
)

PRELOAD = ["asyncio"]
STARTED_IN_INIT = Refusal("*/upgrade", "UpgradeError", "__zray_start__")


async def fetch(number, seconds=0):
    await asyncio.sleep(seconds)
    if number % 2:
        raise ConnectionError(f"site {number} is down")
    return f"page {number}"


@item(
    call.crawl(4),
    call.crawl(7),
    restarts_on=ConnectionError,
    load=lambda scale: [call.crawl(1600 * scale)],
    mandatory=True,
)
class Crawler:
    def __init__(self, key):
        self.failures = 0

    async def crawl(self, count):
        requests = [fetch(number, 0 if number else 0.1) for number in range(count)]
        pages = await asyncio.gather(*requests, return_exceptions=True)
        self.failures += sum(isinstance(page, ConnectionError) for page in pages)
        return pages[:4], self.failures


@item(call.crawl(0), call.crawl(3.2), traits=[SLOW])
class SlowSibling:
    def __init__(self, key):
        pass

    async def crawl(self, seconds):
        awaited_late = asyncio.create_task(fetch(3))
        pages = await asyncio.gather(fetch(1), fetch(2, seconds), return_exceptions=True)
        try:
            await awaited_late
        except ConnectionError as error:
            return pages, error


@item(call.start(), call.finish(), traits=[SLOW], restarts_on=ConnectionError, mandatory=True)
class Downloads:
    __zray_transient__ = ("tasks", "online")

    def __init__(self, key):
        pass

    def __zray_start__(self):
        self.tasks, self.online = [], asyncio.Event()

    async def download(self, number, seconds):
        await self.online.wait()
        return await fetch(number, seconds)

    async def start(self):
        self.tasks += [asyncio.create_task(self.download(*each)) for each in [(1, 0), (2, 0.5)]]

    async def finish(self):
        self.online.set()
        return await asyncio.gather(*self.tasks, return_exceptions=True)


@item(call.load(2, 4), call.load(1, 3, 2), call.load(5, 7), call.load(6), raises=ConnectionError)
class FailFast:
    def __init__(self, key):
        self.attempts = 0

    async def load(self, *numbers):
        self.attempts += 1
        return self.attempts, await asyncio.gather(*map(fetch, numbers))


@item(
    *[call.load([2, 4]), call.load([1, 2, 3])] * 2,
    restarts_on=ConnectionError,
    load=lambda scale: [call.load(range(400 * scale))],
)
class Grouped:
    def __init__(self, key):
        self.errors = 0

    async def load(self, numbers):
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(fetch(number)) for number in numbers]
        except* ConnectionError as failures:
            self.errors += len(failures.exceptions)
            tasks = []
        return self.errors, [task.result() for task in tasks]


@item(*[call.poll(), call.insist()] * 2, raises=TimeoutError)
class Impatient:
    def __init__(self, key):
        self.timeouts = 0

    async def poll(self):
        try:
            async with asyncio.timeout(0.005):
                await asyncio.Event().wait()
        except TimeoutError:
            self.timeouts += 1
        return self.timeouts, asyncio.current_task().cancelling()

    async def insist(self):
        return await asyncio.wait_for(fetch(2, 3600), 0.005)


@item(
    call.first_page(),
    call.first_page(),
    restarts_on=ConnectionError,
    load=lambda scale: [call.first_page()] * 30 * scale,
)
class Hedged:
    def __init__(self, key):
        self.requests = 0

    async def first_page(self):
        self.requests += 1
        tasks = [asyncio.create_task(each) for each in (fetch(1), fetch(2), fetch(4, 3600))]
        try:
            for reply in asyncio.as_completed(tasks):
                try:
                    return self.requests, await reply
                except ConnectionError:
                    continue
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


@item(call.check(4), call.check(5), restarts_on=ConnectionError)
class HealthCheck:
    def __init__(self, key):
        self.down = 0

    async def check(self, count):
        tasks = [asyncio.create_task(fetch(number, number / 100)) for number in range(count)]
        done, _ = await asyncio.wait(tasks)
        self.down += sum(task.exception() is not None for task in done)
        return self.down


@item(
    call.accept(range(8)),
    call.finish(),
    traits=[UNPICKLABLE],
    mandatory=True,
)
class Shipping:
    def __init__(self, key):
        self.orders, self.shipped = asyncio.Queue(), set()

    def __zray_start__(self):
        self.consumers = [asyncio.create_task(self.consume()) for _ in range(2)]

    async def __zray_stop__(self):
        await self.orders.join()

    async def consume(self):
        while True:
            order = await self.orders.get()
            await asyncio.sleep(0.05)
            self.shipped.add(order)
            self.orders.task_done()

    async def accept(self, orders):
        for order in orders:
            self.orders.put_nowait(order)

    async def finish(self):
        await self.orders.join()
        return self.shipped


@item(
    call.send("ada"),
    call.send("bob"),
    call.flush(),
    call.flush(),
    traits=[BACKGROUND_WORK, RESIDENT],
)
class Notifier:
    __zray_transient__ = ("pending",)

    def __init__(self, key):
        self.sent = set()

    def __zray_start__(self):
        self.pending = set()

    async def __ray_shutdown__(self):
        await self.flush()

    async def deliver(self, user):
        await asyncio.sleep(0.05)
        self.sent.add(user)

    async def send(self, user):
        self.pending.add(task := asyncio.create_task(self.deliver(user)))
        task.add_done_callback(self.pending.discard)

    async def flush(self):
        await asyncio.gather(*self.pending)
        return self.sent


@item(*[call.add(3)] * 4, load=lambda scale: [call.add(3)] * 30 * scale)
class SingleWriter:
    __zray_transient__ = ("requests",)

    def __init__(self, key):
        self.total = key

    async def __zray_start__(self):
        self.requests = asyncio.Queue()
        self.writer = asyncio.create_task(self.write())

    def __zray_stop__(self):
        pass

    async def write(self):
        while True:  # Like many consumers, this one never calls task_done().
            amount, reply = await self.requests.get()
            self.total += amount
            reply.set_result(self.total)

    async def add(self, amount):
        reply = asyncio.get_running_loop().create_future()
        await self.requests.put((amount, reply))
        return await reply


@item(call.add(3), call.add(4), traits=[UNPICKLABLE], refusals=[STARTED_IN_INIT])
class ConsumerFromInit:
    def __init__(self, key):
        self.inbox, self.history = asyncio.Queue(), []
        self.history.append("opened")
        self.consumer = asyncio.create_task(self.consume())

    async def consume(self):
        while True:
            self.history.append(await self.inbox.get())
            self.inbox.task_done()

    async def __zray_stop__(self):
        await self.inbox.join()

    async def add(self, entry):
        self.inbox.put_nowait(entry)
        await self.inbox.join()
        return self.history


@item(call.load(5), call.load(3), traits=[UNPICKLABLE])
class Throttled:
    def __init__(self, key):
        self.slots, self.running, self.peaks = asyncio.Semaphore(2), 0, []

    async def request(self):
        async with self.slots:
            self.running += 1
            await asyncio.sleep(0)
            self.peaks.append(self.running)
            self.running -= 1

    async def load(self, count):
        await asyncio.gather(*(self.request() for _ in range(count)))
        return self.peaks


@item(
    call.deposit(100),
    call.deposit(5),
    traits=[UNPICKLABLE],
    refusals=[STARTED_IN_INIT],
    mandatory=True,
)
class Bank:
    def __init__(self, key):
        self.balances = {}
        for name in ("ada", "bob"):
            self.balances[name] = 0
        self.weights = [0.0] * 3
        self.weights[:] = [1.0, 2.0, 3.0]
        self.pool = ThreadPoolExecutor(2)

    async def deposit(self, amount):
        loop = asyncio.get_running_loop()
        self.balances["ada"] += await loop.run_in_executor(self.pool, abs, amount)
        self.weights[0] += amount
        return self.balances, self.weights


@item(call.measure(["a", "bc"]), call.measure(["def"]))
class PoolFromHook:
    def __init__(self, key):
        self.lengths = []

    def __zray_start__(self):
        self.pool = ThreadPoolExecutor(2)

    def __ray_shutdown__(self):
        self.pool.shutdown()

    def measure(self, words):
        self.lengths += self.pool.map(len, words)
        return self.lengths


@item(*[call.parse("12"), call.parse("x")] * 2, raises=ValueError)
class Offloaded:
    def __init__(self, key):
        self.total = 0

    def __zray_start__(self):
        self.request = contextvars.ContextVar("request")

    async def parse(self, text):
        self.request.set(text)
        self.total += await asyncio.to_thread(lambda: int(self.request.get()))
        return self.total


@item(call.write("a"), call.write("b"))
class WriterThread:
    def __init__(self, key):
        self.lines = []

    def __zray_start__(self):
        self.inbox = queue.Queue()
        self.thread = threading.Thread(target=self.consume)
        self.thread.start()

    def __zray_stop__(self):
        self.inbox.put(None)
        self.thread.join()

    def consume(self):
        for line in iter(self.inbox.get, None):
            self.lines.append(line.upper())
            self.inbox.task_done()

    def write(self, line):
        self.inbox.put(line)
        self.inbox.join()
        return self.lines


@item(call(3), call(4), traits=[OWN_LOOP])
def fetch_all(count):
    async def main():
        return await asyncio.gather(*map(fetch, range(count)), return_exceptions=True)

    return asyncio.run(main())


@item(call(["1", "x"]), call(["y", "2"]))
def parse_in_threads(texts):
    with ThreadPoolExecutor(2) as pool:
        futures = [pool.submit(int, text) for text in texts]
    return [future.exception() or future.result() for future in futures]
