"""Generates a random program from a seed, executes it, and writes a trace of what it observes.

This file runs as a script, so cloudpickle pickles its classes and functions by value. Its argument
is a JSON object (see runner.py). Without an address it runs on the reference implementation.

A step may record only what does not depend on timing or placement. Each step has its own random
generator, so leaving out some steps does not change the others.
"""

import faulthandler
import gc
import json
import os
import random
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

import numpy as np

from tests.differential.fill_store import fill_store
from tests.differential.values import (
    KIB,
    MIB,
    SHAPES,
    describe,
    mutate,
    random_array,
    random_size,
    random_value,
)
from tests.leaks import Snapshot

CONFIG = json.loads(sys.argv[1])
if CONFIG["address"]:
    import zray
else:
    from tests.differential import reference as zray

STREAM_BYTES = 12 * MIB
HELD_MAX = 150

# -- Classes and functions that are pickled by value ----------------------------------------------
# Only Box returns to the driver. For a class with state, cloudpickle would overwrite the driver's
# own class, and the contract allows that.

TRAINING = True
LEVELS = {"level": 0}


@dataclass
class Box:
    content: object

    def state(self):
        return self.content

    def write(self):
        mutate(self.content)


class Model:
    rate = 1

    def state(self):
        return "train" if TRAINING else "eval", self.rate


class TunedModel(Model):
    """Refers to a mutable global, which Model does not."""

    def state(self):
        return super().state(), LEVELS["level"]


class Counter:
    writes = 0

    def state(self):
        return self.writes

    def write(self):
        Counter.writes += 1


class Marker:
    pass


EMPTY = Marker()


class Table:
    def __init__(self, size):
        self.slots = [EMPTY] * size + ["used"]

    def state(self):
        return sum(slot is not EMPTY for slot in self.slots)


def setting(scale=1):
    return TRAINING, LEVELS["level"], scale


# -- Code that runs in workers --------------------------------------------------------------------

CACHE = []
SCRATCH = {}


def read(value):
    return describe(value)


def echo(value):
    return value


def write(value):
    mutate(value)
    return value


def read_then_write(value):
    before = describe(value)
    mutate(value)
    return before


def write_in_child(value):
    return wait_for_child(fork(partial(mutate, value))), describe(value)


def cache(request):
    """Keep some arguments in a global. Placement varies, so the task checks them itself."""
    keeps, value = request
    changed = [before for kept, before in CACHE if describe(kept) != before]
    if keeps:
        CACHE[:] = [*CACHE[-1:], (value, describe(value))]
    return describe(value), changed


def into_scratch(request):
    size, number = request
    buffer = SCRATCH.setdefault(size, np.zeros(size // 8 + 1))
    buffer[:] = number
    return buffer


def make_closure(value):
    return lambda: value


def versions(value, count):
    """Yield the same object repeatedly, and write to it after each yield."""
    for _ in range(count):
        yield value
        mutate(value)


def resolve(refs):
    return [read_then_write(value) for value in zray.get(refs["inside"])]


def delegate(value, task, depth):
    """Pass a value down a chain of nested calls. Each level writes to it after submitting."""
    inner = task.remote(value) if depth == 0 else DELEGATE.remote(value, task, depth - 1)
    stored = zray.put(value)
    mutate(value)
    return zray.get(inner), describe(zray.get(stored)), describe(value)


def draw(seed, size, count, crash_marker=None):
    """Yield the parts of one random draw. Without a seed, each attempt makes another draw."""
    identity = random.Random(seed).getrandbits(60)
    for index in range(count):
        yield np.full(size // 8 + 1, identity + index)
        if crash_marker and index == count // 2 and not os.path.exists(crash_marker):
            open(crash_marker, "w").close()
            yield from [Crash()] * bool(CONFIG["address"])


class Crash:
    """Ends its worker after the results before it were stored."""

    def __reduce__(self):
        zray.cluster_resources()  # The request sends their registrations.
        os._exit(1)


def draws_of(refs):
    """Return the draw that each part belongs to, or None for one that cannot be rebuilt."""
    draws = []
    for index, ref in enumerate(refs):
        try:
            draws.append(int(zray.get(ref)[0]) - index)
        except zray.exceptions.ObjectLostError as error:
            if "task draw is not deterministic" not in str(error):
                raise
            draws.append(None)
    return draws


def fork(function):
    pid = os.fork()
    if pid == 0:
        status = 2
        try:
            status = int(bool(function()))
        finally:
            os._exit(status)
    return pid


def wait_for_child(pid):
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


class Keeper:
    def __init__(self, first):
        self.kept = {"first": first}
        self.log = []
        self.overtaken = 0

    def apply(self, name, value):
        return OPERATIONS[name](value)

    def keep(self, key, value):
        self.kept[key] = value

    def write_kept(self, key):
        return write(self.kept[key])

    def append(self, value):
        self.log.append(describe(value))
        return len(self.log)

    def expect(self, count):
        self.overtaken += len(self.log) < count

    def report(self):
        return sorted(self.kept.items()), self.log, self.overtaken

    def versions(self, value, count):
        yield from versions(value, count)


class AsyncKeeper(Keeper):
    async def apply(self, name, value):
        return OPERATIONS[name](value)


OPERATIONS = {each.__name__: each for each in (read, echo, write, read_then_write)}
TASKS = {
    each: zray.remote(each)
    for each in (*OPERATIONS.values(), write_in_child, cache, into_scratch, make_closure, resolve)
}
VERSIONS, DELEGATE = zray.remote(versions), zray.remote(lambda *args: delegate(*args))
DRAW, DRAWS_OF = zray.remote(draw), zray.remote(draws_of)
KEEPER, ASYNC_KEEPER = zray.remote(Keeper), zray.remote(AsyncKeeper)
ACTORS = {
    "plain": (KEEPER, {}),
    "threaded": (KEEPER, {"max_concurrency": 4}),
    "async": (ASYNC_KEEPER, {}),
    "shared": (KEEPER, {"isolation": "shared"}),
    "replay": (KEEPER, {"recovery": "replay"}),
}

# -- Building blocks of steps ---------------------------------------------------------------------

HELD = []
"""(origin, value, ref or None) for results that the driver still holds."""


class Step:
    """The random choices and the observations of one step, or of one thread in a step."""

    def __init__(self, name):
        self.name = name
        self.rng = random.Random(f"{CONFIG['seed']} {name}")
        self.observations = []
        self.held = []

    def observe(self, label, value):
        self.observations.append((label, describe(value)))

    def collect(self, label, refs):
        """Get results singly or as a list, record them, and hold on to some."""
        values = zray.get(refs) if self.rng.random() < 0.5 else [zray.get(ref) for ref in refs]
        for ref, value in zip(refs, values, strict=True):
            self.observe(label, value)
            if self.rng.random() < 3 / (3 + len(self.held) ** 2):
                origin = f"{self.name}, {label}"
                self.held.append((origin, value, self.rng.choice((ref, None))))

    def value(self, size=None, shape=None):
        size = random_size(self.rng) if size is None else size
        shape = shape or self.rng.choice((*SHAPES, "box"))
        if shape == "box":
            return Box(random_value(self.rng, size, "array"))
        return random_value(self.rng, size, shape)

    def stream(self, counts=(3, 30, 200, 1500)):
        """Return a label and a series of similar values, because fast paths depend on history."""
        size = random_size(self.rng)
        shape = self.rng.choice((*SHAPES, "box", "scalar"))
        count = max(3, min(self.rng.choice(counts), STREAM_BYTES // (size + 1)))
        return f"{count} x {shape} of {size} B", (self.value(size, shape) for _ in range(count))

    def placement(self):
        if CONFIG["nodes"] == 1 or self.rng.random() < 0.3:
            return {}
        return {"resources": {f"node{self.rng.randrange(CONFIG['nodes'])}": 0.01}}

    def task(self, function=None):
        task = TASKS[function or self.rng.choice(list(OPERATIONS.values()))]
        placement = self.placement()
        return task.options(**placement) if placement else task

    def actor(self, kind, *, is_far=False):
        """Create an actor. In a cluster, a far one is never on the driver's node."""
        cls, options = ACTORS[kind]
        placement = self.placement()
        if is_far and CONFIG["nodes"] > 1:
            placement = {"resources": {f"node{self.rng.randrange(1, CONFIG['nodes'])}": 0.01}}
        return cls.options(num_cpus=0, **options, **placement).remote(self.value())

    def drive(self, label, submit, arguments):
        """Call synchronously, in rounds or in one burst. Write to each argument after its call."""
        depth = self.rng.choice((1, 1, 8, 10_000))
        label, refs = f"{label}, {depth} in flight", []
        print(self.name, label, file=sys.stderr)  # The runner shows the last lines of a crash.
        for argument in arguments:
            refs.append(submit(argument))
            mutate(argument)
            if len(refs) == depth:
                self.collect(label, refs)
                refs = []
        self.collect(label, refs)

    def drive_stream(self, label, submit, counts=(3, 30, 200, 1500)):
        """Drive a random stream of arguments, passed in one of several forms."""
        described, values = self.stream(counts)
        form = self.rng.choice(("fresh", "fresh", "one object", "put", "one ref", "result"))
        if form == "one object":
            values = reused(values)
        elif form == "put":
            values = map(self.put, values)
        elif form == "one ref":
            values = reused(map(self.put, values))
        elif form == "result":
            values = map(self.task(echo).remote, values)
        self.drive(f"{label}, {described}, {form}", submit, values)

    def put(self, value):
        ref = zray.put(value)
        mutate(value)
        return ref


def reused(values):
    """Yield the first value in place of each one."""
    first = next(values)
    yield first
    for _ in values:
        yield first


# -- Steps ----------------------------------------------------------------------------------------


def tasks(step):
    for _ in range(3):
        step.drive_stream("positional", step.task().remote)
    task = step.task()
    step.drive_stream("keyword", lambda value: task.remote(value=value))
    step.drive("mixed", step.task().remote, (step.value() for _ in range(30)))


def kept_arguments(step):
    task = step.task(cache)
    for index in range(250):
        # The first 150 are mostly objects of their own, and the rest fill several slabs.
        sizes = (80 * KIB, step.rng.choice((1, 1, 4)) * MIB) if index < 150 else (KIB, 96 * KIB)
        value = random_array(step.rng, step.rng.randint(*sizes))
        request = (step.rng.random() < 0.1, value)
        ref = task.remote(zray.put(request) if step.rng.random() < 0.1 else request)
        step.observe(f"call {index}", zray.get(ref))


def actor_calls(kind, step):
    actor = step.actor(kind, is_far=kind in ("plain", "replay"))
    zray.get([actor.keep.remote(str(key), step.value()) for key in range(4)])
    for name in step.rng.sample(list(OPERATIONS), 2):
        step.drive_stream(name, partial(actor.apply.remote, name))
    if kind not in ("threaded", "async"):
        # Each result is the actor's own state, which the next call overwrites.
        step.drive("state", actor.write_kept.remote, step.rng.choices("0123", k=12))
        step.drive_stream("order", actor.append.remote)
    if kind == "replay":
        zray.kill(actor, no_restart=False)
    step.collect("report", [actor.report.remote()])


def maps(step):
    for _ in range(2):
        label, values = step.stream()
        values = list(values)
        refs = step.task().map(values)
        mutate(values)
        picked = [refs[step.rng.randrange(len(values))] for _ in range(3)]
        step.collect(f"single refs of {label}", picked)
        step.collect(f"refs of {label} as arguments", [step.task().remote(ref) for ref in picked])
        step.collect(label, refs)


def map_reused_output(step):
    size = step.rng.choice((32, 4 * KIB))
    step.collect(f"{size} B", step.task(into_scratch).map([(size, n) for n in range(600)]))


def map_reused_input(step):
    value = step.value(shape="array")
    step.collect("generator", step.task(read).map(versions(value, 10)))


def map_shared_parts(step):
    part = [step.value(step.rng.choice((64, 5 * KIB, 70 * KIB)), "array"), 0]
    wrappers = (echo, Box, make_closure, lambda part: np.array([{"part": part}]))
    for wrap in wrappers:
        items = [wrap(part) for _ in range(40)]
        step.collect(type(items[0]).__name__, step.task(read_then_write).map(items))


def map_closures(step):
    refs = step.task(make_closure).map([step.value() for _ in range(4)])
    for ref in refs:
        step.observe("closure", zray.get(ref))


def reused_output(step):
    size = random_size(step.rng)
    requests = [(size, number) for number in range(min(300, STREAM_BYTES // (size + 1)))]
    step.drive(f"{size} B", step.task(into_scratch).remote, requests)


def streaming_generators(step):
    for generator in (
        VERSIONS.options(**step.placement()),
        (actor := step.actor("plain")).versions,
    ):
        size = random_size(step.rng)
        count = min(step.rng.choice((1, 20, 1000)), STREAM_BYTES // (size + 1))
        for ref in generator.remote(step.value(size), count):
            step.collect(f"{count} x {size} B", [ref])
    del actor


def counted_generators(step):
    count = step.rng.randint(2, 6)
    generator = VERSIONS.options(num_returns=count, **step.placement())
    step.collect(f"{count} returns", generator.remote(step.value(shape="aliased"), count))


def start_draws(step, *, crashes=False, **placement):
    """Submit seeded and random tasks, with several returns or as streams."""
    started = []
    for index in range(8):
        seed = step.rng.getrandbits(32) if index % 2 else None
        size, count = step.rng.choice((8, 80 * KIB, 80 * KIB, 300 * KIB)), step.rng.randint(2, 5)
        marker = f"{CONFIG['folder']}/{step.name} {index}" if crashes else None
        options = {"num_returns": count} if index % 4 < 2 else {}
        task = DRAW.options(**options, **placement or step.placement())
        started.append((seed, list(task.remote(seed, size, count, marker))))
    return started


def check_draws(step, seed, *readings):
    """A seeded task gives its draw. A random one gives one draw, or errors for some parts."""
    draws = {each for reading in readings for each in reading}
    step.observe(f"seed {seed}", sorted(draws, key=str) if seed else len(draws - {None}) <= 1)


def random_tasks(step):
    """Crash each task after some of its results, which borrowers are waiting for."""
    started = start_draws(step, crashes=True)
    borrowed = [DRAWS_OF.options(**step.placement()).remote(refs) for _seed, refs in started]
    for (seed, refs), other in zip(started, borrowed, strict=True):
        check_draws(step, seed, draws_of(refs), zray.get(other))


def lost_nodes(step):
    """Read some results of each task, lose their node, and read all."""
    started = start_draws(step, **ask_for_spare_node("add"))
    zray.wait(
        every := [each for _seed, refs in started for each in refs],
        num_returns=len(every),
        fetch_local=False,
    )
    before = [draws_of(refs[: step.rng.randrange(3)]) for _seed, refs in started]
    ask_for_spare_node("kill")
    ask_for_spare_node("add")
    for (seed, refs), earlier in zip(started, before, strict=True):
        borrowed = DRAWS_OF.options(**step.placement()).remote(refs)
        check_draws(step, seed, earlier, draws_of(refs), zray.get(borrowed))
    ask_for_spare_node("kill")


def ask_for_spare_node(command):
    """Have the runner add or kill a node, and return the placement on it. Only a cluster can."""
    if CONFIG["runner_fd"] is not None:
        os.write(CONFIG["runner_fd"], f"{command}\n".encode())
        os.read(CONFIG["runner_fd"], 1)
    return {"resources": {"spare": 0.01}} if CONFIG["runner_fd"] is not None else {"num_cpus": 1}


def references(step):
    ref = step.put(step.value(step.rng.choice((100, 3 * KIB, 20 * KIB, 70 * KIB))))
    task = step.task(read_then_write)
    step.collect("one ref in many calls", [task.remote(ref) for _ in range(2000)])
    small = step.put(step.value(step.rng.randrange(KIB)))
    step.collect("one ref many times", [step.task(resolve).remote({"inside": [small] * 2000})])
    for _ in range(5):
        refs = [step.put(step.value()), step.task(write).remote(step.value())]
        inside = {"inside": step.rng.choices(refs, k=4)}
        step.collect("nested refs", [step.task(resolve).remote(inside)])
        step.collect("returned refs", zray.get(step.task(echo).remote(refs)))


def nested_calls(step):
    task, depth = step.task(), step.rng.randrange(3)
    outer = DELEGATE.options(**step.placement())
    step.drive_stream("nested", lambda value: outer.remote(value, task, depth), counts=(3, 10))


def threads(step):
    shared = [step.put(step.value(80 * KIB, "array")) for _ in range(4)]
    step.collect("shared", shared)
    actor = step.actor("threaded")

    def run(index):
        own = Step(f"{step.name}, thread {index}")
        own.drive_stream("tasks", own.task().remote, counts=(30, 200))
        own.drive_stream("actor", partial(actor.apply.remote, "write"), counts=(30,))
        for ref in own.rng.choices(shared, k=200):
            own.observe("shared", write(zray.get(ref)))
        return own

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    with ThreadPoolExecutor(3) as pool:
        for own in pool.map(run, range(3)):
            step.observations += own.observations
            step.held += own.held
    sys.setswitchinterval(interval)


def forks(step):
    step.drive("in a task", step.task(write_in_child).remote, (step.value() for _ in range(4)))
    dropped, kept = (zray.get(step.task(echo).remote(step.value(MIB, "array"))) for _ in range(2))
    before, (reader, writer) = describe(dropped), os.pipe()

    def child(value):
        os.close(writer)
        mutate(kept)
        os.read(reader, 1)
        return describe(value) != before

    pid = fork(partial(child, dropped))
    del dropped  # The store must not reuse this memory while the child reads it.
    step.drive("during the fork", step.task(echo).remote, (step.value(MIB) for _ in range(8)))
    os.close(writer)
    os.close(reader)
    step.observe("exit code of the child, and the parent's array", (wait_for_child(pid), kept))


def deferred_calls(arm, step):
    """Call an actor from code that interrupts the driver while it calls the same actor."""
    actor, refs = step.actor("plain"), []
    values = [step.value(step.rng.choice((64, 5 * KIB, 70 * KIB)), "aliased") for _ in range(25)]

    def interrupt():
        value = values[len(refs)]
        sent = (actor.append.remote(value), zray.put(value), TASKS[read].remote(value))
        mutate(value)
        refs.append(sent)
        if len(refs) < len(values):
            arm(interrupt)

    zray.get([actor.expect.remote(0), TASKS[read].remote(0)])
    arm(interrupt)
    while len(refs) < len(values):
        actor.expect.remote(len(refs))
        Garbage(None)
    step.collect("call, put or task", [ref for sent in refs for ref in sent])
    step.collect("report", [actor.report.remote()])


def arm_timer(callback):
    signal.signal(signal.SIGVTALRM, lambda *_: callback())
    signal.setitimer(signal.ITIMER_VIRTUAL, 0.001)


class Garbage:
    """A reference cycle: the collector runs its finalizer during some later allocation."""

    def __init__(self, callback):
        self.callback, self.cycle = callback, self

    def __del__(self):
        if self.callback is not None:
            self.callback()


def changing_classes(step):
    def changes(make):
        global TRAINING
        for _ in range(25):
            match step.rng.randrange(6):
                case 0:
                    Model.rate = 3 - Model.rate
                case 1:
                    LEVELS["level"] = step.rng.randrange(2)
                case 2:
                    setting.__defaults__ = (step.rng.randrange(2),)
                case _:
                    TRAINING = not TRAINING
            yield make()

    actor = step.actor("plain")
    for label, make in (
        ("instance", Model),
        ("subclass", TunedModel),
        ("function", lambda: setting),
    ):
        step.drive(f"{label} to a task", step.task(read).remote, changes(make))
        step.drive(f"{label} to an actor", partial(actor.apply.remote, "read"), changes(make))
        step.drive(f"{label} by put", step.task(read).remote, list(map(zray.put, changes(make))))


def written_classes(step):
    task = step.task(read_then_write)
    step.collect("tasks", [task.remote(Counter()) for _ in range(10)])
    step.collect("map", task.map([Counter() for _ in range(10)]))


def sentinels(step):
    step.drive("table", step.task(read).remote, (Table(size) for size in range(8)))


def full_store(step):
    """Hold more objects than fit into a small store, then read them back."""
    task = step.task(echo)
    sources = step.rng.choices((step.put, task.remote), k=40)
    refs = [source(step.value(step.rng.randint(MIB // 2, 3 * MIB // 2))) for source in sources]
    step.collect("read back", step.rng.sample(refs, len(refs)))


def held_values(step):
    """Write to some held values, read their refs again, and drop others."""
    check_held(step)
    for origin, value, ref in HELD:
        if step.rng.random() < 0.3:
            mutate(value)
        if ref is not None:
            step.observe(f"ref from {origin}", zray.get(ref))
    HELD[:] = step.rng.sample(HELD, min(HELD_MAX, len(HELD) * 3 // 4))


STEPS = {
    **{f"{kind}_actor": partial(actor_calls, kind) for kind in ACTORS},
    "signal_handlers": partial(deferred_calls, arm_timer),
    "finalizers": partial(deferred_calls, Garbage),
    **{
        each.__name__: each
        for each in (
            *(tasks, kept_arguments, reused_output, references, nested_calls, threads, forks),
            *(maps, map_reused_output, map_reused_input, map_shared_parts, map_closures),
            *(streaming_generators, counted_generators, full_store, held_values),
            *(changing_classes, written_classes, sentinels, random_tasks, lost_nodes),
        )
    },
}
AFTER_SHUTDOWN = "after_shutdown"

# -- The program ----------------------------------------------------------------------------------


def plan():
    """Return (index, kind) of the selected steps. A seed has every kind, and some kinds again."""
    rng = random.Random(CONFIG["seed"])
    kinds = [*STEPS, "tasks", "held_values", *rng.choices(list(STEPS), k=4)]
    rng.shuffle(kinds)
    kinds.append(AFTER_SHUTDOWN)
    if unknown := {*CONFIG["only"], *CONFIG["skip"]} - set(kinds):
        sys.exit(f"unknown kinds {sorted(unknown)}; choose from {sorted(set(kinds))}")
    selected = set(CONFIG["only"] or kinds) - set(CONFIG["skip"])
    return [(index, kind) for index, kind in enumerate(kinds) if kind in selected]


def run_step(trace, name, function):
    print(json.dumps([name, None]), file=trace, flush=True)  # Names the step if it crashes.
    faulthandler.dump_traceback_later(CONFIG["timeout_s"], exit=True)
    step = Step(name)
    function(step)
    HELD.extend(step.held)
    print(json.dumps([name, step.observations]), file=trace, flush=True)


def check_held(step):
    for origin, value, _ref in HELD:
        step.observe(f"held from {origin}", value)


def check_after_shutdown(step):
    if CONFIG["address"] not in (None, "local"):
        fill_store(CONFIG["address"], CONFIG["nodes"], CONFIG["store_bytes"])
    check_held(step)


def check_leaks(baseline, _step):
    HELD.clear()
    gc.collect()
    baseline.assert_returned()


def abort(unraisable):
    """Fail on an exception in a finalizer, which Python would only print."""
    sys.__unraisablehook__(unraisable)
    os._exit(1)


def main(trace):
    steps = plan()
    baseline = Snapshot.take()
    if CONFIG["address"] == "local":
        zray.init("local", num_cpus=CONFIG["cpus"], object_store_memory=CONFIG["store_bytes"])
    elif CONFIG["address"]:
        zray.init(CONFIG["address"])
    for index, kind in steps:
        if kind != AFTER_SHUTDOWN:
            run_step(trace, f"step {index} ({kind})", STEPS[kind])
    run_step(trace, "the check before shutdown", check_held)
    if CONFIG["address"]:
        zray.shutdown()
    if steps and steps[-1][1] == AFTER_SHUTDOWN:
        run_step(trace, f"step {steps[-1][0]} ({AFTER_SHUTDOWN})", check_after_shutdown)
    run_step(trace, "the driver's leak check", partial(check_leaks, baseline))


if __name__ == "__main__":
    sys.unraisablehook = abort
    faulthandler.dump_traceback_later(CONFIG["timeout_s"], exit=True)
    with open(CONFIG["trace"], "w") as file:
        main(file)
