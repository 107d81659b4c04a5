"""Runs a function as a method of each kind of journaled actor, beside a provider in files."""

import asyncio
import inspect
import os
import signal
import time
import uuid
from dataclasses import dataclass
from pathlib import Path

import pytest

import zray

PLAIN = pytest.mark.parametrize("kind", ["replay", "state", "shared", "key"])
ASYNC = pytest.mark.parametrize("kind", ["async state", "async shared", "async key"])


class Runner:
    def __init__(self, _key=None):
        self.rows = []

    def run(self, body, *args):
        self.rows.append(body(self, *args))
        return self.rows[-1]

    def stream(self, body, *args):
        yield from body(self, *args)

    def add(self, row):
        self.rows.append(row)
        return row

    def read(self):
        return self.rows


class AsyncRunner(Runner):
    async def run(self, body, *args):
        result = body(self, *args)
        self.rows.append(await result if inspect.iscoroutine(result) else result)
        return self.rows[-1]


def create(kind, **options):
    cls = AsyncRunner if "async" in kind else Runner
    if "key" in kind:
        return zray.KeyedActors(cls, **{"name": uuid.uuid4().hex, "shards": 1} | options)["a"]
    options |= {"isolation": "shared"} if "shared" in kind else {}
    recovery = "replay" if kind == "replay" else "state"
    return zray.remote(cls).options(recovery=recovery, max_restarts=-1, **options).remote()


def get(refs):
    return zray.get(refs, timeout=60)


@dataclass(frozen=True)
class World:
    """A provider that never answers twice alike, and the marks that steer a method."""

    folder: Path

    def ask(self, question):
        answer = uuid.uuid4().hex
        with open(self.folder / "asked", "a") as file:
            print(question, zray.get_runtime_context().step_id, answer, file=file)
        return answer

    async def ask_later(self, question, after=None):
        await (asyncio.sleep(0) if after is None else self.reach(after))
        return self.ask(question)

    def column(self, index):
        return [each.split()[index] for each in (self.folder / "asked").read_text().splitlines()]

    questions = property(lambda self: self.column(0))
    step_ids = property(lambda self: self.column(1))
    answers = property(lambda self: self.column(2))

    def has(self, mark):
        return (self.folder / mark).exists()

    def mark(self, mark):
        is_new = not self.has(mark)
        (self.folder / mark).touch()
        return is_new

    def block(self, mark):
        while not self.has(mark):
            time.sleep(0.01)

    async def reach(self, mark):
        while not self.has(mark):
            await asyncio.sleep(0.01)

    def crash(self, mark="crashed"):
        if self.mark(mark):
            os.kill(os.getpid(), signal.SIGKILL)
