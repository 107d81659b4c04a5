"""Tests that an oversized request is rejected by name and leaves the session usable."""

from collections.abc import Callable
from typing import Any

import pytest

import zray
from zray.errors import GcsError, OptionError
from zray.util import kv
from zray.util.placement_group import placement_group

# Limits from zray/protocol/limits.py.
KV_VALUE_BYTES_MAX = 64 << 20
OPTION_BYTES_MAX = 16 << 20

pytestmark = pytest.mark.usefixtures("node")


@zray.remote(num_cpus=0)
def task() -> int:
    return 1


@zray.remote(num_cpus=0)
class _Actor:
    def answer(self) -> int:
        return 1


Actor: Any = _Actor
LONG = "x" * (OPTION_BYTES_MAX + 1)


@pytest.mark.parametrize(
    ("ask", "refusal"),
    [
        (lambda: kv.put("key", bytes(KV_VALUE_BYTES_MAX + 1)), "a value of the key-value table"),
        (lambda: kv.put(LONG, b""), "a key of the key-value table"),
        (lambda: kv.get("key", namespace=LONG), "a namespace"),
        (lambda: zray.get_actor(LONG), "an actor's name and namespace"),
        (lambda: Actor.options(name=LONG), "actor option name"),
        (lambda: Actor.options(runtime_env={"env_vars": {"A": LONG}}), "actor option runtime_env"),
        (lambda: task.options(runtime_env={"env_vars": {"A": LONG}}), "task option runtime_env"),
        (lambda: task.options(resources={LONG: 1}), "task option resources"),
        (lambda: placement_group([{"CPU": 1}], name=LONG), "a placement group"),
    ],
)
def test_an_oversized_request_is_rejected_with_its_name_and_limit(
    ask: Callable[[], Any], refusal: str
) -> None:
    with pytest.raises((GcsError, OptionError), match=f"{refusal} has [0-9]+ bytes, but"):
        ask()
    assert zray.get(task.remote(), timeout=20) == 1


def test_an_actor_name_too_long_for_the_gcs_is_rejected_without_blocking() -> None:
    with pytest.raises(GcsError, match="store a hash of a longer name instead"):
        Actor.options(name="x" * 600).remote()


@pytest.mark.slow
def test_a_value_of_the_maximum_size_round_trips() -> None:
    value = bytes(KV_VALUE_BYTES_MAX)
    assert kv.put("largest", value)
    assert kv.get("largest") == value
