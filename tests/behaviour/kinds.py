"""The kinds of actor, the recovery modes and the callers, and how a test gets its actor."""

import contextlib
import uuid
from dataclasses import dataclass, field

import zray
from tests.behaviour import subjects
from tests.waiting import wait_until

HOME = {"place": "home"}
"""The label of the node that runs all actors."""
CALLERS = ("local", "another node", "remote driver")
MODES = {
    "none": {"recovery": "none"},
    "restart": {"recovery": "restart"},
    "replay": {"recovery": "replay"},
    "state": {"recovery": "state"},
    "replicated": {"recovery": "replay", "survives": "node"},
    "replicated state": {"recovery": "state", "survives": "node"},
    "durable": {"recovery": "state", "durable": "DIRECTORY"},
}
JOURNALED = ("replay", "state", "replicated", "replicated state", "durable")
_UNJOURNALED = ("none", "restart")
_STATE = ("state", "replicated state", "durable")
_TWO, _SHARED = {"max_concurrency": 2}, {"isolation": "shared"}


@dataclass(frozen=True)
class Kind:
    about: str
    modes: tuple = tuple(MODES)
    options: dict = field(default_factory=dict)
    is_async: bool = False


KINDS = {
    "serial": Kind("the default"),
    "shared": Kind('`isolation="shared"`', options=_SHARED),
    "threaded": Kind("`max_concurrency` above 1", _UNJOURNALED, _TWO),
    "async": Kind("a class with `async def`", _UNJOURNALED, _TWO, is_async=True),
    "shared async": Kind("an async class, shared", _UNJOURNALED, _TWO | _SHARED, is_async=True),
    "serial async": Kind('an async class with `recovery="state"`', _STATE, is_async=True),
    "shared serial async": Kind("the same, shared", _STATE, _SHARED, is_async=True),
    "member": Kind("a serial member of an `ActorGroup`"),
    "keyed": Kind("one key of `KeyedActors`", _STATE),
    "keyed async": Kind("a key with `async def`", _STATE, is_async=True),
    "served": Kind("an object that `embed()` serves", ("none",)),
    "served async": Kind("a served object with `async def`", ("none",), is_async=True),
}
KEYED = ("keyed", "keyed async")
UNKEYED = tuple(each for each in KINDS if each not in KEYED)
SERVED = ("served", "served async")
CONCURRENT = ("threaded", "async", "shared async", "served async")


def get(refs):
    return zray.get(refs, timeout=30)


class Case(contextlib.ExitStack):
    """One actor of a kind in a recovery mode, which ends with this context."""

    def __init__(self, kind, mode, caller, folder):
        super().__init__()
        self.kind, self.mode, self.caller = kind, mode, caller
        self.folder, self.name = folder, uuid.uuid4().hex

    def create(self, options, *, batches, classes=None):
        kind, name = KINDS[self.kind], self.name
        cls = subjects.Async if kind.is_async else subjects.Plain
        if batches or self.kind in SERVED:
            cls = subjects.AsyncBatching if kind.is_async else subjects.Batching
        if classes is not None:
            cls = classes[kind.is_async]
        options = {**kind.options, **MODES[self.mode], **options}
        if "durable" in options:
            options["durable"] = str(self.folder / "state")
        if self.kind in (*SERVED, *KEYED) and self.mode in kind.modes:
            del options["recovery"]  # It is implied.
        placed = {**options, "name": name, "num_cpus": 0, "label_selector": HOME}
        if self.kind in SERVED:
            get(zray.get_actor("server").serve.remote(name, cls, options))
            self.actor = zray.get_actor(name)
            self.callback(zray.kill, self.actor)
        elif self.kind in KEYED:
            keyed = self.keyed = zray.KeyedActors(cls, shards=1, **placed)
            self.callback(keyed.close)
            self.actor = keyed["key"]
        elif self.kind == "member":
            group = zray.ActorGroup(zray.remote(cls), size=1, **placed)
            self.callback(zray.kill, group)
            self.actor = group[0]
        elif "isolation" in options:  # It cannot be placed, and runs on its creator's node.
            create = zray.remote(cls).options(**options, name=name).remote
            if self.caller == "another node":
                self.actor = get(zray.remote(label_selector=HOME)(lambda: create()).remote())
            else:
                self.actor = create()
            self.callback(zray.kill, self.actor)
        else:
            self.actor = zray.remote(cls).options(**placed).remote()
            self.callback(zray.kill, self.actor)
        self.callback((self.folder / "open").touch)

    def rows(self):
        return get(self.actor.read.remote())

    def hold(self, name):
        """Return the reference of a call that is running, and stays so."""
        ref = self.actor.hold.remote(self.folder, name)
        try:
            wait_until((self.folder / name).exists)
        except AssertionError:
            zray.get(ref, timeout=1)  # Its error says why the call has not started.
            raise
        return ref

    @contextlib.contextmanager
    def saturated(self):
        """Occupy the actor's slots, as far as its kind limits them."""
        slots = KINDS[self.kind].options.get("max_concurrency", 1)
        held = [self.hold(f"slot {slot}") for slot in range(slots)]
        yield
        (self.folder / "open").touch()
        get(held)

    @contextlib.contextmanager
    def stalled(self):
        """Yield a method that adds a row. Up to three calls of it wait in the mailbox meanwhile."""
        if self.kind in SERVED:  # A busy program reads no messages, so they wait for a batch.
            self.rows()
            yield self.actor.add_all
            self.rows()
        else:
            with self.saturated():
                yield self.actor.add
