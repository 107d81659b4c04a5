"""Writes the fixtures of test_release_0_1.py. Only zray 0.1 (commit af0900f7) can run it.

Run it in an empty directory as ``python - < release_0_1_writer.py``, so that the pickled code names
no file. It records the batches that a real driver sends, and the stored objects that they name.
"""

import dataclasses
import lzma
import subprocess
import sys
import threading
from pathlib import Path

import msgpack
import numpy as np

import zray
from zray import current
from zray.actors.unfinished import Unfinished
from zray.client.runtime import Runtime
from zray.protocol import messages, outcome
from zray.session.outbox import Outbox

fixture = {"code": {}, "stored": {}, "batches": {}, "ids": {}}
sent = []


@dataclasses.dataclass(repr=False)  # The generated __repr__ names the file of dataclasses.
class Point:
    x: int
    label: str

    def __repr__(self):
        return f"Point({self.x}, {self.label})"


class Recorder:
    def __init__(self, first):
        self.seen = [first.tolist()]

    def note(self, *args, **kwargs):
        for value in (*args, *kwargs.values()):
            if isinstance(value, np.ndarray):
                value = int(value.sum())
            self.seen.append(repr(value))
        return self.seen[-1]


def take(*_args, **_kwargs):
    return None


def total(*args, **kwargs):
    return sum(int(np.sum(each)) for each in (*args, *kwargs.values()))


def slowly(value, seconds):
    threading.Event().wait(seconds)
    return value


def record_message(outbox, peer, kind, *fields, payloads=(), send=Outbox.message, **rest):
    if kind == messages.SUBMIT:
        sent.append(payloads[0])
    send(outbox, peer, kind, *fields, payloads=payloads, **rest)


def record_code(runtime, identity, data, put=Runtime.put_code):
    fixture["code"][identity] = data
    put(runtime, identity, data)


def record_stored(data):
    """Copy the stored objects, or parts of them, that packed arguments name."""
    while data[:1] == bytes([outcome.ARGUMENTS]):
        data, filled = outcome.arguments_parts(data)
        for identity, found, *part in filled.values():
            if found[0] == outcome.STORED:
                offset, nbytes = outcome.stored_location(found)
                start, nbytes = part[:2] or (0, nbytes)
                view = current.runtime().objects.segment.readable(offset + start, nbytes)
                owner = part[2] if len(part) > 2 else identity
                fixture["stored"].setdefault(owner, {})[0 if len(part) > 2 else start] = bytes(view)


def record(name, submit, *, is_map=False):
    """Keep the last call, or the map, that `submit` sends."""
    refs = submit()
    zray.get(refs)
    data = sent[-1] if is_map else msgpack.unpackb(sent[-1])[-1]
    record_stored(data)
    fixture["batches"][name] = data


def named(name, ref):
    fixture["ids"][name] = ref.id
    return ref


def write_calls():
    # Tasks with max_calls use no leases, so each batch is one SUBMIT.
    call, later = zray.remote(max_calls=1_000_000)(take), zray.remote(slowly)
    small, text = named("small", zray.put(7)), named("text", zray.put("seven"))
    large = named("large", zray.put(np.ones(20_000)))
    handle = zray.remote(Recorder).remote(np.arange(1))
    fixture["ids"]["actor"] = handle._ref.id
    for index in range(40):
        call.options(name=f"warm-up {index}")
    middles = [zray.put(bytes([index]) * 40_000) for index in range(120)]
    named("middle", middles[-1])
    calls = {
        "plain": lambda: call.remote(1, "a", key=None),
        "array table": lambda: call.remote(5, np.arange(3.0), key=np.ones((2, 2), "i2")),
        "small template": lambda: [call.remote(np.full(4, each)) for each in range(3)],
        "large template": lambda: [call.remote(np.full(600, each)) for each in range(3)],
        "own value": lambda: [call.remote(Point(each, "p")) for each in range(3)],
        "own value among others": lambda: [call.remote("a", Point(2, "p")) for _ in range(3)],
        "handle": lambda: call.remote(handle, 1),
        "refs in a list": lambda: call.remote([small, text]),
        "ref in a dict": lambda: call.remote({"ref": large}),
        "one spliced": lambda: call.remote(small),
        "two spliced": lambda: call.remote(small, 1, text),
        "resolved": lambda: call.remote(large, 2, key=small),
        "stored": lambda: call.remote(np.ones(50_000), small),
        "parcel part": lambda: [call.remote(np.full(4000, each)) for each in range(20)],
        "value in a parcel": lambda: [call.remote(each) for each in middles],
        "negative position": lambda: call.remote([named("late", later.remote(9, 0.003))]),
        "named": lambda: call.options(name="rollout 7").remote(3),
        "named with refs": lambda: call.options(name="rollout 8").remote(large, [text]),
    }
    for name, submit in calls.items():
        record(name, submit)
    maps = {
        "plain map": [1, "a", None],
        "mutable map": [[1], {"a": np.arange(2)}],
        "map of refs": [small, 5, large],
        "map with nested refs": [[text], 5],
        "stored map": [np.ones(150_000), np.zeros(2)],
    }
    for name, items in maps.items():
        record(name, lambda items=items: call.map(items), is_map=True)


def write_unfinished():
    """Keep the rows that a checkpoint has for a running task and one that waits for it."""
    running = zray.remote(slowly).remote(np.arange(4), 0.5)
    waiting = zray.remote(total).remote(running, np.arange(3), key=np.ones(2))
    current.runtime().flush()
    fixture["unfinished"] = Unfinished(current.runtime()).rows([named("unfinished", waiting)])
    assert zray.get(waiting) == 11


def write_journal():
    actor = zray.remote(recovery="replay", name="recorder")(Recorder).remote(np.arange(2))
    calls = [
        ((np.arange(4),), {}),
        ((np.arange(1000),), {"weights": np.ones((2, 3))}),
        ((Point(1, "p"),), {}),
        ((zray.put(7),), {}),
        ((zray.put("x"), 2), {"key": zray.put(np.arange(5))}),
        (("end",), {}),
    ]
    for args, kwargs in calls:
        zray.get(actor.note.remote(*args, **kwargs))
    export = ["--dir", current.runtime().directory, "--export", "format_1_release_0_1.journal"]
    subprocess.run([sys.executable, "-m", "zray.cli", "replay", "recorder", *export], check=True)


if __name__ == "__main__":
    Outbox.message, Runtime.put_code = record_message, record_code
    with zray.init(num_cpus=2):
        write_journal()
        write_calls()
        write_unfinished()
    Path("release_0_1_arguments.xz").write_bytes(lzma.compress(msgpack.packb(fixture)))
