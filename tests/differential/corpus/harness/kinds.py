"""Runs an item in each kind of task or actor. Each disturbance checks that it has happened."""

import inspect
import os
import signal
import uuid
from contextlib import contextmanager

import zray
from harness.items import GLOBAL_STATE, KEYS, is_async
from harness.oracle import run_objects
from harness.results import outcome
from zray.util.multiprocessing import Pool
from zray.util.state import list_actors

TIMEOUT_S = 60
_PLACED = {"label_selector": {"role": "worker"}}
_FILLER_KEYS = range(100, 106)
"""These keys exceed the limit of active keys that the test's nodes have."""
_ACTOR_OPTIONS = {
    "plain": {},
    "async": {},
    "shared": {"isolation": "shared"},
    "state": {"recovery": "state"},
    "replay": {"recovery": "replay"},
    "shared-state": {"isolation": "shared", "recovery": "state"},
}
_marked = []


def get(refs):
    return zray.get(refs, timeout=TIMEOUT_S)


def start(item, kind):
    """Return an object with run(calls), close() and a context manager for each disturbance."""
    if kind in _ACTOR_OPTIONS:
        return InActor(item, kind)
    return {"task": InTasks, "pool": InPool, "keys": InKeys}[kind](item)


class _Stateless:
    """Submits each call of a function, or one function that makes all calls of a class."""

    def __init__(self, item):
        self.item = item
        self.function = run_objects if inspect.isclass(item.target) else item.target

    def run(self, calls):
        item = self.item
        if self.function is run_objects:
            return self.apply(item.target, (calls, ()), item.raises, KEYS[:1])
        return [[outcome(item.raises, self.apply, *call.args) for call in calls]]


class InTasks(_Stateless):
    def __init__(self, item):
        super().__init__(item)
        self.task = zray.remote(**_PLACED)(self.function)
        if GLOBAL_STATE in item.traits:  # An environment of its own gives the item one new worker.
            self.task = self.task.options(runtime_env={"env_vars": {"CELL": uuid.uuid4().hex}})

    def apply(self, *args):
        return get(self.task.remote(*args))

    def close(self):
        del self.task


class InPool(_Stateless):
    def __init__(self, item):
        super().__init__(item)
        self.pool = Pool(1, ray_remote_args={"num_cpus": 0, **_PLACED})

    def apply(self, *args):
        return self.pool.starmap_async(self.function, [args]).get(TIMEOUT_S)[0]

    def close(self):
        self.pool.terminate()


class _Stateful:
    """Calls `handles` in turn. They belong to `actor`, which has the name `name`."""

    def __init__(self, item):
        self.item, self.cls, self.name = item, item.cls, uuid.uuid4().hex
        self.options = {"name": self.name}
        if item.restarts_on:
            self.options["restart_policy"] = zray.RestartPolicy(on=item.restarts_on)

    def run(self, calls):
        outcomes = [[] for _ in self.handles]
        for call in calls:
            for handle, own in zip(self.handles, outcomes, strict=True):
                ref = getattr(handle, call.method).remote(*call.args)
                own.append(outcome(self.item.raises, get, ref))
        return outcomes

    def _pid(self):
        # A call that read the pid would cause a checkpoint, and leave nothing to replay.
        (row,) = list_actors(filters=[("name", "=", self.name)])
        assert row["pid"], f"the actor has no process: {row}"
        return row["pid"]

    @contextmanager
    def upgrade(self):
        before = self._pid()
        zray.upgrade(self.actor, self.cls)
        yield
        assert self._pid() != before, "the upgrade has kept the process"

    @contextmanager
    def kill(self):
        pid = self._pid()
        os.kill(pid, signal.SIGKILL)
        yield
        assert self._pid() != pid, "the actor has survived the kill"


class InActor(_Stateful):
    def __init__(self, item, kind):
        super().__init__(item)
        if kind == "async" and not is_async(self.cls):

            class Async(self.cls):
                async def ping(self):
                    pass

            self.cls = Async
        options = self.options | _ACTOR_OPTIONS[kind]
        if "isolation" in options:  # A shared actor runs on its creator's node.
            self.actor = get(zray.remote(**_PLACED)(_create).remote(self.cls, options))
        else:
            self.actor = _create(self.cls, options | _PLACED | {"num_cpus": 0})
        self.handles = [self.actor]

    def close(self):
        zray.kill(self.actor)


class InKeys(_Stateful):
    def __init__(self, item):
        super().__init__(item)
        self.actor = zray.KeyedActors(self.cls, shards=1, num_cpus=0, **_PLACED, **self.options)
        self.handles = [self.actor[key] for key in KEYS]
        self.name += "/0"

    def _apply(self, function, keys):
        return [get(self.actor[key].__ray_call__.remote(function)) for key in keys]

    @contextmanager
    def eviction(self):
        self._apply(_mark, [*KEYS, *_FILLER_KEYS])
        yield
        assert not any(self._apply(_is_marked, KEYS)), "a key has stayed in memory"

    @contextmanager
    def deletion(self):
        assert self.actor.delete(KEYS[0]), "the key did not exist"
        yield

    def close(self):
        self.actor.close()


def _create(cls, options):
    return zray.remote(cls).options(**options).remote(KEYS[0])


def _mark(instance):
    _marked.append(instance)


def _is_marked(instance):
    return any(each is instance for each in _marked)
