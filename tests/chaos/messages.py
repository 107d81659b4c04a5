"""Numbers every message, and ends its sender and its receiver in ways that a seed selects.

The oracle is a file to which the receiver appends each number. Every message must be in it once and
in order, or else be counted by a report. A gate holds the receiver until its sender has exited, so
a sender that waited for the execution would never end.
"""

import json
import random
from typing import NamedTuple

from tests.waiting import wait_until

KINDS = ("plain", "async", "threaded", "shared", "replay", "state", "keyed")
SIZES = {"small": (1500, 10), "medium": (60, 100_000), "large": (12, 3_000_000)}
EXITS = (
    *("return", "shutdown", "exception", "embed", "embed and close", "forked child"),
    *("task", "actor of the job", "actor that exits", "kill -9"),
)
FATES = ("busy", "starting", "stopped", "upgraded", "restarted", "killed")

RECEIVERS = """
import json, os, sys, time
import zray
from zray.util import state

class Receiver:
    def __init__(self, key=None, gate=""):
        self.wait(gate)
    def wait(self, gate):
        while gate and not os.path.exists(gate):
            time.sleep(0.01)
    def take(self, path, message):
        number, body = message
        self.wait(path + ".gate")
        assert body[0] == body[-1] == number % 251
        with open(path, "a") as file:
            file.write(f"{number}\\n")
    def pid(self):
        return os.getpid()

class Async(Receiver):
    async def idle(self): pass

OPTIONS = {
    "threaded": {"max_concurrency": 3},
    "shared": {"isolation": "shared"},
    "replay": {"recovery": "replay", "checkpoint_every": 1},
    "state": {"recovery": "state"},
}

def class_of(kind):
    return Async if kind == "async" else Receiver

def create(name, kind, gate, resources):
    options = {"lifetime": "detached", "resources": resources, "num_cpus": 0}
    if kind == "keyed":
        actors[name] = zray.KeyedActors(Receiver, name=name, shards=1, **options)
        return zray.get(actors[name]["key"].pid.remote())
    options |= {"max_restarts": -1, **OPTIONS.get(kind, {})}
    actors[name] = zray.remote(class_of(kind)).options(name=name, **options).remote(None, gate)
    return None if gate else zray.get(actors[name].pid.remote())

def subscribe(name, kind):
    zray.topic(name).subscribe((actors[name]["key"] if kind == "keyed" else actors[name]).take)

def upgrade(name, kind):
    zray.upgrade(actors[name], class_of(kind))

def kill(name, no_restart):
    zray.kill(actors[name], no_restart=no_restart)

def lost():
    return sum(row["count"] for row in state.list_errors() if row["kind"] == "CALLS_LOST")

def stored_objects():
    return [str(row) for row in state.list_objects(detail=True)]

actors = {}
zray.init(namespace="messages")
for number, line in enumerate(sys.stdin):
    name, *arguments = json.loads(line)
    print(f"reply {number}: {json.dumps(globals()[name](*arguments))};", flush=True)
"""

SENDER = """
import json, multiprocessing, os, signal, sys
import numpy as np
import zray

name, kind, path, count, size, how, by_topic = json.loads(sys.argv[1])

def send():
    actor = zray.get_actor(name)
    actor, topic = actor["key"] if kind == "keyed" else actor, zray.topic(name)
    for number in range(count):
        message = number, np.full(size, number % 251, "u1")
        topic.publish(path, message) if by_topic else actor.take.remote(path, message)

@zray.remote(num_cpus=0)
class Relay:
    def send(self): send()
    def send_and_exit(self):
        send()
        zray.actor.exit_actor()

def child():
    zray.init(namespace="messages")
    send()

if how == "forked child":
    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join()
    sys.exit(process.exitcode)
session = (zray.embed if how.startswith("embed") else zray.init)(namespace="messages")
if how == "task":
    zray.get(zray.remote(num_cpus=0)(send).remote())
elif how == "actor of the job":
    relay = Relay.remote()
    zray.get(relay.send.remote())
elif how == "actor that exits":
    zray.wait([Relay.remote().send_and_exit.remote()])
else:
    send()
if how == "shutdown":
    zray.shutdown()
elif how == "embed and close":
    session.close()
elif how == "exception":
    raise RuntimeError("the program fails")
elif how == "kill -9":
    os.kill(os.getpid(), signal.SIGKILL)
"""


class Case(NamedTuple):
    name: str
    kind: str
    size: str
    exit: str
    fate: str
    by_topic: bool
    sender: int
    """The index of the place where the sender runs."""

    @property
    def may_lose(self):
        has_journal = self.kind in ("replay", "state", "keyed")
        return self.fate == "killed" or (self.fate == "restarted" and not has_journal)


def cases_of(seed, senders):
    """Return cases that have each way to exit once, and the other choices in turn."""
    rng = random.Random(seed)

    def cycle(values):
        values = rng.sample(list(values), len(values))
        return [values[at % len(values)] for at in range(len(EXITS))]

    columns = map(cycle, (KINDS, SIZES, EXITS, FATES, (False, False, True), range(senders)))
    cases = []
    for at, (kind, size, how, fate, *rest) in enumerate(zip(*columns, strict=True)):
        if kind == "keyed" and fate in ("starting", "stopped"):  # get_actor() asks a shard.
            fate = "busy"
        cases.append(Case(f"case-{seed}-{at}", kind, size, how, fate, *rest))
    return cases


class Site:
    """The places of one test. A subclass starts programs and reaches the receivers' files."""

    senders = 1
    resources = None

    def __init__(self):
        self._requests = 0

    def ask(self, *request):
        """Call a function of RECEIVERS, and return its result."""
        self._requests += 1
        line = self.exchange(json.dumps(request), f"reply {self._requests - 1}: ")
        return json.loads(line)


def check_all(site, seed):
    for case in cases_of(seed, site.senders):
        check(site, case)
    left = []

    def is_released():
        left[:] = site.ask("stored_objects")
        return not left

    try:
        wait_until(is_released, what="the release of all arguments")
    finally:
        print(*left, sep="\n")


def check(site, case):
    count, size = SIZES[case.size]
    path = site.path_for_receiver(case.name)
    file, gate = site.local_path(path), site.local_path(f"{path}.gate")
    file.touch()
    lost_before = site.ask("lost")
    start_gate = f"{path}.gate" if case.fate == "starting" else ""
    pid = site.ask("create", case.name, case.kind, start_gate, site.resources)
    if case.by_topic:
        site.ask("subscribe", case.name, case.kind)
    if case.fate == "stopped":
        site.signal(pid, "STOP")
    arguments = (case.name, case.kind, path, count, size, case.exit, case.by_topic)
    output = site.run_sender(case.sender, json.dumps(arguments))
    # On a busy machine, a long handover reports its progress.
    assert "zray:" not in output.replace("zray: the exit waits to hand over", ""), (
        f"{case}: {output}"
    )
    assert "Traceback" not in output or case.exit == "exception", f"{case}: {output}"

    if case.fate == "stopped":
        site.signal(pid, "CONT")
    elif case.fate in ("restarted", "killed"):
        if case.kind == "shared":  # A kill does not interrupt the call that blocks the worker.
            gate.touch()
        site.ask("kill", case.name, case.fate == "killed")
    gate.touch()
    if case.fate == "upgraded":
        site.ask("upgrade", case.name, case.kind)

    def arrived():
        return [int(line) for line in file.read_text().splitlines()]

    def is_accounted_for():
        lost = site.ask("lost") - lost_before if case.may_lose else 0
        return len(arrived()) + lost >= count

    if case.exit != "kill -9":  # Nothing knows what such a sender has not sent.
        wait_until(is_accounted_for, 60, what=f"the messages of {case}")
    if case.fate != "killed":
        site.ask("kill", case.name, True)
    numbers = arrived()
    assert len(numbers) == len(set(numbers)), f"{case}: a message has arrived twice"
    assert numbers == sorted(numbers) or case.kind == "threaded", f"{case}: the order has changed"
