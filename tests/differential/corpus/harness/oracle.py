"""Runs an item in plain Python, each time in a new process that has not imported zray."""

import asyncio
import inspect
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import cache

from harness.items import GLOBAL_STATE, ITEMS, KEYS, SLOW, is_async
from harness.results import outcome


async def _in_loop(function, *args):
    result = function(*args)
    return await result if inspect.iscoroutine(result) else result


def run_objects(cls, halves, raises, keys, deleted=None):
    """Return the outcomes for each key's instance. The instances take turns.

    A new instance replaces that of the key `deleted` between the two halves of the calls.
    """
    needs_loop = is_async(cls)

    def run(function, *args):
        return runner.run(_in_loop(function, *args)) if needs_loop else function(*args)

    def run_hook(instance, name):
        if hasattr(instance, name):
            run(getattr(instance, name))

    def start(key):
        instances[key] = run(cls, key)
        run_hook(instances[key], "__zray_start__")

    def end(instance):
        run_hook(instance, "__zray_stop__")
        run_hook(instance, "__ray_shutdown__")

    def take_turns(calls):
        for call in calls:
            for key in keys:
                if key not in instances:
                    start(key)
                method = getattr(instances[key], call.method)
                outcomes[key].append(outcome(raises, run, method, *call.args))

    instances, outcomes = {}, {key: [] for key in keys}
    with closing(asyncio.Runner()) as runner:
        take_turns(halves[0])
        if deleted in instances:
            end(instances.pop(deleted))
        take_turns(halves[1])
        for instance in instances.values():
            end(instance)
    return list(outcomes.values())


def _run_item(name, keys, deleted):
    item = ITEMS[name]
    item.write_files()
    outcomes = run_objects(item.cls, item.halves, item.raises, keys, deleted)
    assert "zray" not in sys.modules
    return outcomes


@cache
def _in_new_process(name, keys, deleted):
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        return process.submit(_run_item, name, keys, deleted).result()


def _expected(name, cell):
    if not cell.startswith("keys/"):
        return _in_new_process(name, KEYS[:1], None)
    deleted = KEYS[0] if cell == "keys/deletion" else None
    if GLOBAL_STATE in ITEMS[name].traits:
        return _in_new_process(name, KEYS, deleted)
    # A key has its own generators and context variables, as a separate program has.
    return _in_new_process(name, KEYS[:1], deleted) + _in_new_process(name, KEYS[1:], None)


def cells(name):
    return ITEMS[name].cells


def expect(name, cells):
    """Return the expected outcomes by cell, in batches of cells that run at the same time."""
    batches = [cells] if SLOW in ITEMS[name].traits else [[cell] for cell in cells]
    return [{cell: _expected(name, cell) for cell in batch} for batch in batches]
