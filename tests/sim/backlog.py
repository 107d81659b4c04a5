"""The things that can pile up in a cluster, and the ordinary operations beside them.

A *subject* is an actor or a key, of one of the KINDS. A pile is a generator: it builds the pile,
yields, and then drains it. The *gate* is a task that ends when the drain begins, and all that piles
up waits for it. tests/whitebox/test_backlog.py crosses the three tables.
"""

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import zray
from tests.sim import programs
from tests.sim.scenario import Cluster
from zray import errors
from zray.actors.keyed.database import ANSWER, ITEM

_FAR_S = 12.0
"""The delay of a future timer, and the life of a request id. It outlasts the operations."""
_METHOD_S = 0.0001
"""The duration of a method. Without one, no time slice would end, and no batch of replies."""


class Service:
    def __init__(self, key=None):
        self.key, self.count, self.held = key, 0, None

    def read(self, *_arguments):
        return self.count

    def write(self, *_arguments):
        programs.compute(_METHOD_S)
        self.count += 1

    def run(self, function, *arguments):
        programs.compute(_METHOD_S)
        return function(self, *arguments)

    def wait(self, gate):
        zray.get(gate[0])

    def step(self, gate):
        zray.step(int)
        zray.get(gate[0])


class AsyncService(Service):
    async def wait(self, gate):
        await gate[0]

    async def step(self, gate):
        zray.step(int)
        await gate[0]


class _Readers:
    """The methods that only a key can have."""

    @zray.method(read_only=True)
    def peek(self):
        return self.count

    @zray.method(read_only=True)
    def peek_later(self, gate):
        zray.get(gate[0])
        return self.log[0]


class KeyService(_Readers, Service):
    pass


class AsyncKeyService(_Readers, AsyncService):
    @zray.method(read_only=True)
    async def peek_later(self, gate):
        await gate[0]
        return self.log[0]


KINDS: dict[str, dict[str, Any]] = {
    "actor": {},
    "async actor": {"max_concurrency": 1},
    "state": {"recovery": "state", "durable": True, "lifetime": "detached"},
    "replay": {"recovery": "replay"},
    "key": {"durable": True, "interleave": True},
    "async key": {"durable": True},
    "remote key": {"durable": True, "interleave": True, "survives": "node"},
}
"""The options of each kind. The remote one is on another node than the driver, with a replica."""


class Setting:
    """A subject, and its neighbours.

    Attributes:
        busy: an actor of the subject's kind, or a key of its shard, that waits for the gate.
        mailer: a durable actor that waits for the gate.
        sink: a durable actor that answers at once.
    """

    def __init__(self, cluster: Cluster, kind: str) -> None:
        self.cluster, self.kind, self.has_keys = cluster, kind, kind in _KEYS
        self.gate = programs.call.remote(programs.await_note, "open")
        self.topic = zray.topic("news")
        cls, options = AsyncService if "async" in kind else Service, {**KINDS[kind]}
        options |= {"resources": {"far" if "remote" in kind else "near": 0.01}}
        if self.has_keys:
            cls = AsyncKeyService if "async" in kind else KeyService
            self.keys = zray.KeyedActors(
                cls, name="subject", shards=1, request_ttl=_FAR_S, **options
            )
            self.subject, self.busy = self.keys["subject"], self.keys["busy"]
        else:
            self.subject = _actor(cls, "subject", options)
            self.busy = _actor(cls, "busy", options)
        durable = {**KINDS["state"], "resources": {"near": 0.01}}
        self.mailer, self.sink = (_actor(Service, each, durable) for each in ("mailer", "sink"))
        zray.get([each.read.remote() for each in (self.subject, self.busy, self.mailer, self.sink)])
        if self.has_keys:
            # The subject has no collection, so that the other operations take the usual path.
            self.chat = self.keys["chat"]
            zray.get(self.chat.run.remote(fill, 10))
        self.topic.subscribe(self.subject.write, prefix="subject")
        self.waits = [each.wait.remote([self.gate]) for each in (self.busy, self.mailer)]

    def run(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function in a method of the subject."""
        return zray.get(self.subject.run.remote(function, *arguments))

    def run_each(self, count: int, function: Callable[..., Any], *arguments: Any) -> None:
        """Do that in `count` keys beside the subject, or as often in a single actor."""
        zray.get([each.run.remote(function, *arguments) for each in self.owners(count)])

    def owners(self, count: int) -> list[Any]:
        return [self.keys[n] if self.has_keys else self.subject for n in range(count)]

    def open_gate(self) -> None:
        programs.note("open")
        zray.get(self.waits)

    def await_count(self, actor: Any, count: int) -> None:
        while zray.get(actor.read.remote()) < count:
            self.cluster.sleep(0.5)


def _actor(cls: type, name: str, options: dict[str, Any]) -> Any:
    options = {"num_cpus": 0, "max_restarts": -1, "max_task_retries": -1, "name": name, **options}
    return zray.remote(cls).options(**options).remote()


def _me() -> Any:
    return zray.get_runtime_context().current_actor


# -- What a method does --------------------------------------------------------------------------


def send(_service, target, *arguments):
    target.write.remote(*arguments)


def send_and_keep(service, target):
    service.held = target.write.remote()


def send_reference(_service, target):
    target.write.remote([zray.put("a document")])


def send_and_wait(_service, target):
    return zray.get(target.write.remote())


def set_timer(_service, after_s, target=None):
    (target or _me()).write.options(after=after_s).remote()


def keep_reference(service):
    service.held = zray.put([zray.put(1)])


def subscribe(service, topic):
    topic.subscribe(_me().write, prefix=f"{service.key}/")


def make_reference(_service):
    return [zray.put(1)]


def fill(service, count):
    service.log = zray.StoredList([n] for n in range(count))
    service.users = zray.StoredDict((n, [n]) for n in range(count))


def use_items(service, name):
    service.log.append([name])
    service.users[name] = service.log.pop(0)
    service.users[5].append(name)
    return service.log[-10:], service.users.popitem(), "nobody" in service.users


def count_rows(service, kind):
    return sum(1 for _row in service.log._rows.store.scan(kind))


def pid(_service):
    return programs.getpid()


# -- Piles ---------------------------------------------------------------------------------------

Pile = Callable[[Setting, int], Iterator[None]]


def queued_calls(setting, count):
    calls = [setting.busy.write.remote() for _ in range(count)]
    yield
    zray.get(calls)


def calls_with_deadlines(setting, count):
    calls = [setting.busy.write.options(timeout=1000).remote() for _ in range(count)]
    yield
    zray.get(calls)


def expired_calls(setting, count):
    calls = [setting.busy.write.options(timeout=0.1).remote() for _ in range(count)]
    zray.wait(calls, num_returns=count)
    yield
    assert zray.get(setting.busy.read.remote()) == 0


def _unanswered(setting, count, function):
    setting.run_each(count, function, setting.mailer)
    yield
    setting.await_count(setting.mailer, count)
    assert zray.get(setting.mailer.read.remote()) == count


def unanswered_calls(setting, count):
    return _unanswered(setting, count, send)


def unanswered_calls_with_references(setting, count):
    return _unanswered(setting, count, send_reference)


def unanswered_calls_in_states(setting, count):
    return _unanswered(setting, count, send_and_keep)


def unanswered_calls_to_many_keys(setting, count):
    targets = zray.KeyedActors(Service, name="targets", shards=1, durable=True)
    zray.get(targets[0].read.remote())
    blocked = targets[0].run.remote(lambda _service: programs.await_note("open"))
    owners = enumerate(setting.owners(count))
    zray.get([owner.run.remote(send, targets[n]) for n, owner in owners])
    yield
    zray.get(blocked)
    setting.await_count(targets[count - 1], 1)


def due_timers(setting, count):
    setting.run_each(count, set_timer, 1.0, setting.busy)
    setting.cluster.sleep(2.0)
    yield
    setting.await_count(setting.busy, count)


def future_timers(setting, count):
    setting.run_each(count, set_timer, _FAR_S, setting.sink)
    yield
    setting.await_count(setting.sink, count)


def subscriptions(setting, count):
    setting.run_each(count, subscribe, setting.topic)
    yield
    for n in range(count):
        setting.topic.publish(f"{n}/", None)
    setting.topic.flush()


def waiting_keys(setting, count):
    calls = [each.wait.remote([setting.gate]) for each in setting.owners(count)]
    yield
    zray.get(calls)


def waiting_tasks(setting, count):
    tasks = [programs.call.remote(repr, setting.gate) for _ in range(count)]
    yield
    zray.get(tasks)


def waiting_calls(setting, count):
    calls = [setting.busy.write.remote(setting.gate) for _ in range(count)]
    yield
    zray.get(calls)


def watches(setting, count):
    ends = [zray.watch(each) for each in setting.owners(count)]
    yield
    for each in ends:
        zray.cancel(each)


def _kept(setting, count, *call):
    """The subject keeps its replies to a task, which may be retried for as long as it runs."""

    def task(subject):
        zray.get([subject.run.remote(*call) for _ in range(count)])
        programs.note("called")
        programs.await_note("open")

    running = programs.call.remote(task, setting.subject)
    programs.await_note("called")
    yield
    zray.get(running)


def kept_replies(setting, count):
    return _kept(setting, count, Service.write)


def kept_replies_with_references(setting, count):
    return _kept(setting, count, make_reference)


def open_steps(setting, count):
    calls = [each.step.remote([setting.gate]) for each in setting.owners(count)]
    yield
    zray.get(calls)


def keys(setting, count):
    setting.run_each(count, Service.write)
    yield
    assert all([setting.keys.delete(n) for n in range(count)])


def await_rows(setting, kind, count):
    while zray.get(setting.chat.run.remote(count_rows, kind)) != count:
        setting.cluster.sleep(_FAR_S / 2)


def request_ids(setting, count):
    """The drain repeats each request, and then waits for its expiry."""
    methods = [setting.subject.write.options(request_id=f"old {n}") for n in range(count)]
    zray.get([each.remote() for each in methods])
    yield
    before = zray.get(setting.subject.read.remote())
    zray.get([each.remote() for each in methods])
    assert zray.get(setting.subject.read.remote()) == before
    await_rows(setting, ANSWER, 0)


def request_ids_with_own_commits(setting, count):
    """Each has a deletion marker of its own."""
    for n, each in enumerate(setting.owners(count)):
        zray.get(each.write.options(request_id=f"old {n}").remote())
    yield
    await_rows(setting, ANSWER, 0)


def stored_items(setting, count):
    zray.get(setting.chat.run.remote(fill, count))
    yield
    zray.get(setting.chat.run.remote(fill, 0))
    await_rows(setting, ITEM, 0)


def collections(setting, count):
    setting.run_each(count, fill, 2)
    yield
    setting.run_each(count, fill, 0)
    await_rows(setting, ITEM, 30)


def waiting_readers(setting, count):
    """Each reads another key than the one that the operations change."""
    zray.get(setting.keys["read"].run.remote(fill, 1))
    calls = [setting.keys["read"].peek_later.remote([setting.gate]) for _ in range(count)]
    yield
    assert zray.get(calls) == [[0]] * count


def waiting_readers_of_changed_items(setting, count):
    calls = [setting.chat.peek_later.remote([setting.gate]) for _ in range(count)]
    yield
    zray.get(calls)


def references(_setting, count):
    held = [zray.put([zray.put(n)]) for n in range(count)]
    yield
    held.clear()


def references_in_keys(setting, count):
    setting.run_each(count, keep_reference)
    yield
    setting.run_each(count, Service.__init__)


def queued_tasks(_setting, count):
    task = programs.call.options(num_cpus=1)
    tasks = [task.remote(programs.await_note, "open") for _ in range(count)]
    yield
    zray.get(tasks)


def unread_items(setting, count):
    def items():
        yield from range(count)

    stream = zray.remote(items).options(num_cpus=0).remote()
    setting.cluster.sleep(1.0)
    yield
    assert [zray.get(each) for each in stream] == [*range(count)]


_KEYS = ("key", "async key", "remote key")
_JOURNALED = ("state", "replay", *_KEYS)
_ANY = tuple(KINDS)
PILES: dict[Pile, tuple[str, ...]] = {
    queued_calls: _ANY,
    calls_with_deadlines: _ANY,
    expired_calls: _ANY,
    unanswered_calls: _ANY,
    unanswered_calls_with_references: _JOURNALED,
    unanswered_calls_in_states: _KEYS,
    unanswered_calls_to_many_keys: _JOURNALED,
    due_timers: _ANY,
    future_timers: _ANY,
    subscriptions: _KEYS,
    waiting_keys: _KEYS,
    waiting_tasks: ("actor",),
    waiting_calls: _ANY,
    watches: _KEYS,
    kept_replies: _JOURNALED,
    kept_replies_with_references: _JOURNALED,
    open_steps: _KEYS,
    keys: _KEYS,
    request_ids: _KEYS,
    request_ids_with_own_commits: _KEYS,
    stored_items: _KEYS,
    collections: _KEYS,
    waiting_readers: _KEYS,
    waiting_readers_of_changed_items: _KEYS,
    references: ("actor",),
    references_in_keys: _KEYS,
    queued_tasks: ("actor",),
    unread_items: ("actor",),
}
"""The kinds of subjects beside which each pile is built."""


# -- Operations ----------------------------------------------------------------------------------


def call(setting):
    zray.get(setting.subject.read.remote())


def commit(setting):
    zray.get(setting.subject.write.remote())


def outgoing_call(setting):
    setting.run(send_and_wait, setting.sink)


def task(_setting):
    zray.get(programs.call.remote(int))


def publish(setting):
    setting.cluster.sleep(0.025)  # The lease of the subscriptions ends.
    setting.topic.publish("subject", None)
    setting.topic.flush()


def cancel(setting):
    queued = setting.busy.read.remote()
    setting.cluster.sleep(0.005)
    zray.cancel(queued)
    try:
        zray.get(queued)
    except errors.TaskCancelledError:
        return
    raise AssertionError("the call has run")


def timer(setting):
    note = f"timer {next(_numbers)}"

    def set_timer(_service):
        _me().run.options(after=0.001).remote(_note, note)

    setting.run(set_timer)
    setting.cluster.run_until(lambda: programs.is_noted(note), what="the timer has not fired")


def _note(_service, what):
    programs.note(what)


def lookup(_setting):
    zray.get_actor("subject")


def status(setting):
    for node in setting.cluster.nodes:
        setting.cluster.ask(node, "status")


def rest(setting):
    setting.cluster.sleep(0.5)


def request(setting):
    method = setting.subject.write.options(request_id=f"request {next(_numbers)}")
    for _ in range(2):
        zray.get(method.remote())


def read_only_call(setting):
    zray.get([setting.busy.peek.remote(), setting.chat.peek.remote()])


def item_access(setting):
    zray.get(setting.chat.run.remote(use_items, f"user {next(_numbers)}"))


def restart(setting):
    """Restart the subject, or else a neighbour, because a pile may end with a plain actor."""
    victim = setting.subject if setting.kind in _JOURNALED else setting.sink
    setting.cluster.kill(setting.cluster.worker(zray.get(victim.run.remote(pid))))
    zray.get(victim.read.remote())


_numbers = itertools.count()
OPERATIONS = (call, commit, outgoing_call, task, publish, cancel, timer, lookup, status, rest)
KEY_OPERATIONS = (request, read_only_call, item_access)
