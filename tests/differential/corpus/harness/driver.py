"""Runs the cells of an item on zray, and measures their CPU time."""

import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial

import psutil

import zray
from harness.items import ITEMS
from harness.kinds import start

_GROWTH_MAX, _NOISE_S = 25, 0.5
"""Ten times the load costs 10 times the CPU time if the cost is linear, and 100 if quadratic."""
_MEASUREMENTS = 3


def connect(address, preload):
    for item in ITEMS.values():  # The job's snapshot must have these files.
        item.write_files()
    zray.init(address, preload=preload)


def run(name, cells):
    """Return each cell's outcomes, or its traceback, or None after an error that it allows."""
    ITEMS[name].write_files()
    with ThreadPoolExecutor(len(cells)) as threads:
        return dict(zip(cells, threads.map(partial(_try_cell, ITEMS[name]), cells), strict=True))


def _try_cell(item, cell):
    try:
        return _run_cell(item, cell)
    except Exception as error:
        return None if item.allows(cell, error) else traceback.format_exc()


def _run_cell(item, cell):
    kind, disturbance = cell.split("/")
    with closing(start(item, kind)) as running, ExitStack() as checks:
        if disturbance == "none":
            return running.run(item.calls)
        before = running.run(item.halves[0])
        try:
            checks.enter_context(getattr(running, disturbance)())
        except zray.exceptions.UpgradeError as error:
            if not item.allows(cell, error):
                raise
        after = running.run(item.halves[1])
        return [first + second for first, second in zip(before, after, strict=True)]


def kinds_of(name):
    return [cell.removesuffix("/none") for cell in ITEMS[name].cells if cell.endswith("/none")]


def superlinear_costs(name, kinds):
    """Return a report for each kind in which the CPU time grows faster than the item's load."""
    item, reports = ITEMS[name], []
    for kind in kinds:
        # Noise can spoil one measurement, but a quadratic cost shows in all.
        for _ in range(_MEASUREMENTS):
            with closing(start(item, kind)) as running:
                running.run(item.calls)
                small, large = (_cost(running, item.load(scale)) for scale in (1, 10))
            if large <= _GROWTH_MAX * small + _NOISE_S:
                break
        else:
            reports.append(f"{kind}: the load took {small:.2f} s, and ten times it {large:.2f} s")
    return reports


def _cost(running, calls):
    before = _cpu_times()
    running.run(calls)
    return sum(seconds - before.get(pid, 0) for pid, seconds in _cpu_times().items())


def _cpu_times():
    """Return the CPU time of pytest's descendants: this driver, the nodes and their workers."""
    times = {}
    for process in psutil.Process().parent().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            used = process.cpu_times()
            times[process.pid] = used.user + used.system
    return times
