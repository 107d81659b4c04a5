"""Tests tasks that share a task class but each have their own name.

Each function first uses up its per-name task classes, so later names are sent with each task.
"""

import os
import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zray
from tests.cluster.observing import lineage
from tests.cluster.programs import double, wait_for
from tests.waiting import wait_until
from zray import errors
from zray.util import state

pytestmark = pytest.mark.usefixtures("node")
TIMEOUT_S = 20
KINDS = 40


def with_names(function: Any) -> Any:
    """Return a remote function whose further names are sent with each task."""
    remote = zray.remote(function)
    for kind in range(KINDS):
        remote.options(name=f"kind {kind}")
    return remote


@with_names
def told(*args: Any, **kwargs: Any) -> Any:
    return zray.get_runtime_context().get_task_name(), args, kwargs


@with_names
def fails(how: str) -> None:
    if how == "crash":
        os._exit(1)
    raise KeyError(how)


waits = with_names(wait_for.__wrapped__)


ARGUMENTS = {
    "text": lambda: ("x" * 10_000, "x" * 10_000),
    "large": lambda: (bytes(1 << 20), bytes(1 << 20)),
    "value": lambda: (zray.put(3), 3),
    "weights": lambda: (zray.put(bytes(200_000)), bytes(200_000)),
    "result": lambda: (double.remote(2), 4),
}


@pytest.mark.parametrize("kind", ARGUMENTS)
@pytest.mark.parametrize("one_by_one", [False, True])
def test_a_name_works_with_any_kind_of_argument(kind: str, one_by_one: bool) -> None:
    given, expected = ARGUMENTS[kind]()
    refs = []
    for i in range(20):
        refs.append(told.options(name=f"täsk {i}").remote(given))
        if one_by_one:
            zray.get(refs[-1], timeout=TIMEOUT_S)
    refs.append(told.options(name="by keyword").remote(np.int8(1), last=given))
    *found, last = zray.get(refs, timeout=TIMEOUT_S)
    assert found == [(f"täsk {i}", (expected,), {}) for i in range(20)]
    assert last == ("by keyword", (1,), {"last": expected})


@pytest.mark.parametrize("name", ["n" * 256, "two\nlines"])
def test_a_long_or_multiline_name_gets_its_own_task_class(name: str) -> None:
    assert zray.get(told.options(name=name).remote(), timeout=TIMEOUT_S)[0] == name


@pytest.mark.parametrize("name", ["", 3])
def test_an_invalid_name_is_still_rejected(name: Any) -> None:
    with pytest.raises(errors.OptionError, match="name"):
        told.options(name=name)


def test_the_name_survives_options_map_and_pickling() -> None:
    named = told.options(name="own", num_returns=3)
    assert zray.get(named.remote(1), timeout=TIMEOUT_S) == ["own", (1,), {}]
    assert zray.get(named.options(num_returns=1).remote())[0] == "own"
    assert zray.get(named.options(name="another").remote())[0] == "another"
    assert zray.get(told.options(name="mapped").map([1]))[0][0] == "mapped"
    copy = pickle.loads(zray.cloudpickle.dumps(told.options(name="sent")))
    assert zray.get(copy.remote(), timeout=TIMEOUT_S)[0] == "sent"
    assert zray.get(told.remote(), timeout=TIMEOUT_S)[0] == "told"


def test_errors_have_the_name_of_their_task() -> None:
    refs = [fails.options(name=f"task {i}").remote("raise") for i in range(10)]
    for i, ref in enumerate(refs):
        with pytest.raises(errors.TaskError) as raised:
            zray.get(ref, timeout=TIMEOUT_S)
        assert raised.value.function_name == f"task {i}"
    refs = [fails.options(name=f"task {i}", max_retries=0).remote("crash") for i in range(4)]
    for i, ref in enumerate(refs[1:], 1):  # The first may have gone to a leased worker.
        with pytest.raises(errors.WorkerCrashedError, match=f"task task {i} did not finish"):
            zray.get(ref, timeout=TIMEOUT_S)


def test_waiting_tasks_are_listed_explained_and_cancelled_by_name(tmp_path: Path) -> None:
    go = str(tmp_path / "go")
    refs = [waits.options(name=f"waits {i}").remote(go) for i in range(8)]
    held = told.options(name="held").remote(refs[0])

    def listed() -> set[str]:
        return {row["name"] for row in state.list_tasks() if row["state"] != "FINISHED"}

    try:
        wait_until(lambda: listed() >= {"held", *(f"waits {i}" for i in range(8))})
        wait_until(lambda: "waits 7" in str(state.why(refs[7])))  # It may be between two queues.
        for ref, name in ((held, "held"), (refs[6], "waits 6")):
            zray.cancel(ref)
            with pytest.raises(errors.TaskCancelledError, match=name):
                zray.get(ref, timeout=TIMEOUT_S)
    finally:
        Path(go).touch()
    assert zray.get(refs[:6], timeout=TIMEOUT_S) == [go] * 6


def test_each_named_task_has_one_event_and_its_lineage() -> None:
    value, inside = zray.put(1), zray.put(2)
    refs = [told.options(name=f"event {i}").remote(value, [inside]) for i in range(50)]
    zray.get(refs, timeout=TIMEOUT_S)
    own = {ref.hex() for ref in refs}
    spans = [each for each in zray.timeline() if each.get("args", {}).get("task") in own]
    assert sorted(each["name"] for each in spans) == sorted(f"event {i}" for i in range(50))
    step = lineage(refs[-1].hex())["root"]
    assert step["name"] == "event 49"
    assert {link["to"] for link in step["links"]} == {value.hex(), inside.hex()}
