"""Tests objects that another program serves as actors, called from this process."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zray
from tests import probes
from tests.cluster.nodes import Place
from tests.cluster.serving import NAMESPACE, Program
from tests.waiting import wait_until
from zray import errors
from zray.util import state

pytestmark = pytest.mark.slow

SERVE = "embedded.serve('prices', Prices()) and None"


@pytest.fixture
def program(node: Any) -> Iterator[Program]:
    """Start a program that serves "prices"."""
    made = Program(probes.node_directory())
    assert made.do(SERVE) == "None"
    yield made
    made.close()


@pytest.fixture
def prices(program: Program) -> Any:
    return zray.get_actor("prices", namespace=NAMESPACE)


def got(ref: Any) -> Any:
    return zray.get(ref, timeout=20)


@zray.remote
def quoted(prices: Any) -> float:
    return zray.get(prices.quote.remote("tea"))


@zray.remote
class Shop:
    def quoted(self, prices: Any) -> float:
        return zray.get(prices.quote.remote("tea"))


@pytest.mark.quick
def test_a_served_object_answers_drivers_tasks_and_actors(program: Program, prices: Any) -> None:
    assert got(prices.quote.remote("tea")) == 3.5
    assert got(quoted.remote(prices)) == 3.5
    assert got(Shop.remote().quoted.remote(prices)) == 3.5
    assert got(prices.pid.remote()) == program.process.pid
    array = np.arange(200_000.0)
    assert np.array_equal(got(prices.twice.remote(array)), array * 2)
    assert np.array_equal(got(prices.twice.remote(zray.put(array))), array * 2)
    with pytest.raises(KeyError):
        got(prices.quote.remote("coffee"))


def killed_outright(program: Program) -> None:
    program.process.kill()


def closed(program: Program) -> None:
    program.do("embedded.close()")


@pytest.mark.parametrize(
    ("end", "reason"),
    [
        (closed, "the program that served it has closed its session"),
        (killed_outright, r"the program that served it \(pid \d+\) is gone: it has ended"),
    ],
)
def test_a_served_actor_dies_with_its_program_and_callers_get_the_reason(
    program: Program, prices: Any, tmp_path: Path, end: Callable[[Program], None], reason: str
) -> None:
    assert got(prices.quote.remote("tea")) == 3.5
    waits = None
    if end is killed_outright:
        waits = prices.wait_for.remote(str(tmp_path / "never"))
        wait_until(lambda: is_busy(), what="the call to run")
    end(program)
    for ref in [waits] if waits is not None else [prices.quote.remote("tea")]:
        with pytest.raises(errors.ActorDiedError, match=reason) as raised:
            got(ref)
        assert "worker" not in str(raised.value)
    again = Program(probes.node_directory())
    try:
        assert again.do(SERVE) == "None", "the name is free again"
        found = zray.get_actor("prices", namespace=NAMESPACE)
        assert got(found.pid.remote()) == again.process.pid
    finally:
        again.close()


def is_busy() -> bool:
    return state.why("prices").cause["state"] == "BUSY"


def test_kill_stops_serving_an_object_without_stopping_its_program(
    program: Program, prices: Any
) -> None:
    zray.kill(prices)
    with pytest.raises(errors.ActorDiedError, match=r"zray\.kill"):
        got(prices.quote.remote("tea"))
    assert program.do("embedded.serve('prices', Prices()) and 'again'") == "'again'"
    prices = zray.get_actor("prices", namespace=NAMESPACE)
    assert got(prices.pid.remote()) == program.process.pid


def test_a_program_can_kill_its_own_served_object(program: Program, prices: Any) -> None:
    assert got(prices.quote.remote("tea")) == 3.5
    kill = "zray.kill(zray.get_actor('prices', namespace=NAMESPACE))"
    assert program.do(kill) == "None"
    assert program.do(f"{SERVE} or {kill}") == "None", "this also works before the first iteration"
    with pytest.raises(errors.ActorDiedError, match=r"zray\.kill"):
        got(prices.quote.remote("tea"))


def test_a_program_that_computes_is_busy_and_not_dead(
    program: Program, prices: Any, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    computes = prices.wait_for.remote(str(gate))
    wait_until(is_busy, what="the call to run")
    behind = prices.quote.remote("tea")
    why = state.why(behind)
    assert "program" in why.steps[0]["text"]
    assert why.cause["state"] == "BUSY"
    assert str(program.process.pid) in why.cause["text"]
    living = state.list_actors(filters=[("state", "=", "ALIVE")], detail=True)
    assert [(row.name, row.pid, row.is_served) for row in living if row.name] == [
        ("prices", program.process.pid, True)
    ]
    gate.touch()
    assert got([computes, behind]) == [str(gate), 3.5]


def test_a_served_actor_can_be_killed_while_its_program_is_busy(
    program: Program, prices: Any, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    assert program.do("embedded.serve('other', Prices()) and None") == "None"
    other = zray.get_actor("other", namespace=NAMESPACE)
    computes = other.wait_for.remote(str(gate))
    wait_until(is_busy, what="the call to run")
    late = prices.quote.remote("tea")
    zray.kill(prices)
    with pytest.raises(errors.ActorDiedError):
        got(late)
    gate.touch()
    assert got(computes) == str(gate)


@pytest.mark.parametrize(
    ("served", "error"),
    [
        ("'prices', Prices()", "NameTakenError"),
        ("'class', Prices", "OptionError: serve.. takes an object, and Prices is a class"),
        ("'nothing', object()", "OptionError: object has no method"),
        (
            "'twice', zray.get_actor('prices', namespace=NAMESPACE)",
            "OptionError: .* in another process",
        ),
        ("'', Prices()", "OptionError: .*name"),
        ("None, Prices()", "OptionError: .*name"),
    ],
)
def test_serving_an_invalid_object_or_name_raises_a_typed_error(
    program: Program, served: str, error: str
) -> None:
    said = program.do(f"embedded.serve({served})")
    assert re.match(error, said), said


def test_a_generator_never_blocks_its_program(prices: Any) -> None:
    numbers = prices.count.options(num_returns="streaming").remote(begin=5)
    assert got(next(numbers)) == 5
    assert got(prices.quote.remote("tea")) == 3.5, (
        "the actor is served while the iterator is not advanced"
    )
    assert [got(next(numbers)) for _ in range(200)] == list(range(6, 206))
    failing = prices.fail_at.options(num_returns="streaming").remote(3)
    assert [got(next(failing)) for _ in range(3)] == [0, 1, 2]
    with pytest.raises(ValueError, match="no more"):
        got(next(failing))


def test_a_cancelled_generator_ends(prices: Any) -> None:
    numbers = prices.count.options(num_returns="streaming").remote()
    next(numbers)
    zray.cancel(numbers)
    with pytest.raises(errors.TaskCancelledError):
        got(list(numbers))


def test_ctrl_c_in_a_method_propagates_to_the_program(program: Program, prices: Any) -> None:
    with pytest.raises(errors.ActorUnavailableError, match="KeyboardInterrupt"):
        got(prices.press_ctrl_c.remote())
    assert program.line() == "KeyboardInterrupt"
    assert got(prices.quote.remote("tea")) == 3.5, "the program has resumed"


def test_exit_actor_ends_the_actor_and_not_its_program(program: Program, prices: Any) -> None:
    with pytest.raises(errors.ActorDiedError, match="exit_actor"):
        got(prices.leave.remote())
    assert program.do("os.getpid()") == str(program.process.pid)


def test_a_program_survives_when_its_node_is_stopped(place: Place) -> None:
    place.start()
    program = Program(str(place.node))
    try:
        assert program.do(SERVE) == "None"
        assert place.run("stop", "--dir", str(place.node)).returncode == 0
        assert program.line() == "NodeDiedError"
        assert program.do("os.getpid()") == str(program.process.pid)
        assert program.do("embedded.close()") == "0"
        assert program.process.wait(10) == 0
    finally:
        program.close()
