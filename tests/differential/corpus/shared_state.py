"""Items with clients, connections and caches, most of them in globals that all keys share."""

import asyncio
import functools
import sqlite3
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx

from harness.items import GLOBAL_STATE, RESIDENT, call, item

PRELOAD = ["httpx", "httpcore", "anyio", "http.server", "sqlite3"]


class Broker:
    """This client starts its I/O task at its first request, as many async clients do."""

    def __init__(self):
        self.task, self.served = None, 0

    async def serve(self):
        while True:
            reply = await self.requests.get()
            self.served += 1
            reply.set_result(self.served)

    async def request(self):
        if self.task is None:
            self.requests = asyncio.Queue()
            self.task = asyncio.create_task(self.serve())
        self.requests.put_nowait(reply := asyncio.get_running_loop().create_future())
        return await asyncio.wait_for(reply, 15)


BROKER = Broker()


@item(*[call.ticket()] * 4, traits=[GLOBAL_STATE, RESIDENT], mandatory=True)
class Customer:
    def __init__(self, key):
        self.tickets = []

    async def ticket(self):
        self.tickets.append(await BROKER.request())
        return self.tickets


class Echo(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def do_GET(self):
        self.send_response(404 if "missing" in self.path else 200)
        self.send_header("Content-Length", str(len(self.path)))
        self.end_headers()
        self.wfile.write(self.path.encode())

    def log_message(self, *args):
        pass


def connect_to_echo(client_class):
    server = ThreadingHTTPServer(("127.0.0.1", 0), Echo)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{server.server_port}"
    # The server has no TLS, so the client need not spend time on loading certificates.
    return client_class(base_url=url, trust_env=False, verify=False, timeout=60)


client = async_client = database = None


@item(call("/tea"), call("/missing"), call("/milk"))
def http_get(path):
    global client
    if client is None:
        client = connect_to_echo(httpx.Client)
    response = client.get(path)
    return response.status_code, response.text


@item(*[call.visit("tea", "missing")] * 4, traits=[GLOBAL_STATE])
class Browser:
    def __init__(self, user):
        self.user, self.statuses = user, Counter()

    async def visit(self, *pages):
        global async_client
        if async_client is None:
            async_client = connect_to_echo(httpx.AsyncClient)
        responses = await asyncio.gather(*(async_client.get(f"/{self.user}/{p}") for p in pages))
        self.statuses.update(each.status_code for each in responses)
        return [each.text for each in responses], self.statuses


@item(call.visit("/tea"), call.visit("/milk"))
class OwnClient:
    def __init__(self, user):
        self.pages = []

    async def __zray_start__(self):
        self.client = connect_to_echo(httpx.AsyncClient)

    async def __ray_shutdown__(self):
        await self.client.aclose()

    async def visit(self, path):
        self.pages.append((await self.client.get(path)).text)
        return self.pages


def get_database():
    global database
    if database is None:
        database = sqlite3.connect(":memory:")
        database.execute("CREATE TABLE seats (user, seat, UNIQUE (user, seat))")
    return database


@item(*map(call.book, "abac"), traits=[GLOBAL_STATE], raises=sqlite3.IntegrityError)
class Booking:
    def __init__(self, user):
        self.user = user

    def book(self, seat):
        with get_database() as transaction:
            transaction.execute("INSERT INTO seats VALUES (?, ?)", (self.user, seat))
        return database.execute("SELECT * FROM seats ORDER BY rowid").fetchall()


@item(*map(call.add, ["tea", "milk", "toast", "jam"]))
class WordIndex:
    def __init__(self, key):
        self.words = []

    def __zray_start__(self):
        self.index = sqlite3.connect(":memory:")
        self.index.execute("CREATE TABLE words (word)")
        self.index.executemany("INSERT INTO words VALUES (?)", [[each] for each in self.words])

    def __ray_shutdown__(self):
        self.index.close()

    def add(self, word):
        self.words.append(word)
        self.index.execute("INSERT INTO words VALUES (?)", [word])
        return self.index.execute("SELECT word FROM words ORDER BY word").fetchall()


SQUARES = {}


@item(
    *map(call, [2, 3, 2, 3]),
    traits=[GLOBAL_STATE],
    load=lambda scale: [call(number) for number in range(50 * scale)],
)
def cached_square(number):
    was_cached = number in SQUARES
    return SQUARES.setdefault(number, number**2), was_cached


@functools.lru_cache(maxsize=64)
def fibonacci(number):
    return number if number < 2 else fibonacci(number - 1) + fibonacci(number - 2)


@item(*map(call, [10, 12, 10, 15]), traits=[GLOBAL_STATE])
def memoized(number):
    return fibonacci(number), tuple(fibonacci.cache_info())


last_id = 0


@item(*[call()] * 4, traits=[GLOBAL_STATE])
def next_id():
    global last_id
    last_id += 1
    return last_id


@item(*map(call, "abab"), traits=[GLOBAL_STATE])
def count_in_default(word, counts=Counter()):  # noqa: B006
    counts[word] += 1
    return counts


@item(*map(call.view, "abab"), traits=[GLOBAL_STATE])
class PageViews:
    of_all_users = Counter()

    def __init__(self, user):
        self.own = 0

    def view(self, page):
        self.own += 1
        PageViews.of_all_users[page] += 1
        return self.own, self.of_all_users


class Settings:
    instance = None

    @classmethod
    def get(cls):
        if cls.instance is None:
            cls.instance = cls()
            cls.instance.flags = []
        return cls.instance


@item(*map(call, "abcd"), traits=[GLOBAL_STATE])
def enable_in_singleton(flag):
    Settings.get().flags.append(flag)
    return Settings.get().flags
