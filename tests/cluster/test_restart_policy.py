"""Tests RestartPolicy and the backoff of crash loops on one node."""

import gc
import os
import time
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.waiting import wait_until
from zray.errors import ActorDiedError, ActorUnavailableError, OptionError
from zray.util import state

pytestmark = pytest.mark.usefixtures("node")


class DatabaseError(Exception):
    pass


def policy(**changes: Any) -> zray.RestartPolicy:
    return zray.RestartPolicy(**{"backoff": 0.01, "on": (DatabaseError,), **changes})


def fail_while_listed(marker: Path | None) -> None:
    """Raise once for each character in the file."""
    if marker is not None and marker.exists() and (left := marker.read_text()):
        marker.write_text(left[1:])
        raise DatabaseError("it is down")


class Ledger:
    def __init__(self, marker: Path | None = None) -> None:
        self.marker, self.rows = marker, 0

    def __zray_start__(self) -> None:
        fail_while_listed(self.marker)

    def book(self, marker: Path | None = None) -> int:
        self.rows += 1
        fail_while_listed(marker)
        return self.rows

    def fail(self, kind: type[Exception] = DatabaseError, text: str = "it is down") -> None:
        self.rows += 100
        raise kind(text)

    @zray.method(num_returns=2)
    def fail_halfway(self) -> Any:
        yield 1
        self.fail()

    def forward_and_fail(self, other: Any) -> None:
        other.book.remote()
        self.fail()

    def fail_soon(self, **options: Any) -> None:
        zray.get_runtime_context().current_actor.fail.options(**options).remote()

    @zray.method(batch_size=3, batch_wait=30)
    def fail_together(self, _items: list[int]) -> None:
        self.fail()

    def incarnation(self) -> int:
        return int(zray.fencing_token())

    def die(self) -> None:
        os._exit(1)


class AsyncLedger(Ledger):
    async def fail(self, *args: Any) -> None:  # type: ignore[override]
        super().fail(*args)


def ledger(*args: Any, cls: type = Ledger, **options: Any) -> Any:
    options.setdefault("restart_policy", policy())
    remote: Any = zray.remote(cls)
    return remote.options(num_cpus=0, **options).remote(*args)


def get(refs: Any) -> Any:
    return zray.get(refs, timeout=30)


def row_of(name: str) -> Any:
    return state.list_actors(filters=[("name", "=", name)], detail=True)[0]


ISOLATIONS = pytest.mark.parametrize("isolation", ["process", "shared"])


@ISOLATIONS
@pytest.mark.parametrize("options", [{}, {"max_concurrency": 2}, {"cls": AsyncLedger}])
def test_a_listed_exception_reaches_its_caller_and_restarts_the_actor(
    isolation: str, options: dict[str, Any]
) -> None:
    actor = ledger(isolation=isolation, **options)
    with pytest.raises(KeyError):
        get(actor.fail.remote(KeyError))
    assert get(actor.book.remote()) == 101
    with pytest.raises(DatabaseError, match="it is down"):
        get(actor.fail.remote())
    assert get([actor.book.remote(), actor.incarnation.remote()]) == [1, 2]


@pytest.mark.slow
@ISOLATIONS
@pytest.mark.parametrize("recovery", ["restart", "replay", "state"])
def test_the_calls_around_a_crashing_one_run_once(isolation: str, recovery: str) -> None:
    actor = ledger(isolation=isolation, recovery=recovery, restart_policy=policy(max_restarts=-1))
    refs = [(actor.book.remote(), actor.book.remote(), actor.fail.remote()) for _ in range(5)]
    booked = get([ref for *books, _failed in refs for ref in books])
    assert booked == ([1, 2] * 5 if recovery == "restart" else list(range(1, 11)))
    for *_books, failed in refs:
        with pytest.raises(DatabaseError):
            get(failed)
    assert get(actor.incarnation.remote()) == 6


def test_a_shared_crash_spares_the_other_actors_of_its_process() -> None:
    actors = [ledger(isolation="shared") for _ in range(5)]
    get([each.book.remote() for each in actors])
    with pytest.raises(DatabaseError):
        get(actors[0].fail.remote())
    assert get([each.book.remote() for each in actors]) == [1, 2, 2, 2, 2]


class Holder(Ledger):
    def put(self) -> str:
        self.ref = zray.put(b"x" * 200_000)
        return str(self.ref.hex())

    def size(self) -> int:
        return len(zray.get(self.ref))

    def pid(self) -> int:
        return os.getpid()

    def collect(self) -> None:
        gc.collect()
        zray.put(b"y" * 200_000)


def test_the_objects_of_a_shared_actor_outlast_its_backoff() -> None:
    options = {"cls": Holder, "isolation": "shared", "recovery": "state"}
    actor = ledger(restart_policy=policy(backoff=0.5), **options)
    neighbours = {}

    def meet_a_neighbour() -> None:
        """Put an actor into the worker of this incarnation. Workers are filled round robin."""
        pid = get(actor.pid.remote())
        while pid not in neighbours:
            neighbour = ledger(**options)
            neighbours.setdefault(get(neighbour.pid.remote()), neighbour)

    def collect() -> list[None]:
        return get([each.collect.remote() for each in neighbours.values()])

    is_stored = [("object_id", "=", get(actor.put.remote()))]
    for _ in range(2):
        meet_a_neighbour()
        with pytest.raises(DatabaseError):
            get(actor.fail.remote())
        for _ in range(2):
            collect()
        assert get(actor.size.remote()) == 200_000
    meet_a_neighbour()
    zray.kill(actor)
    wait_until(lambda: collect() and not state.list_objects(filters=is_stored))


@pytest.mark.parametrize("recovery", ["restart", "replay"])
def test_max_task_retries_repeats_a_crashing_call(recovery: str, tmp_path: Path) -> None:
    actor, marker = ledger(recovery=recovery, max_task_retries=1), tmp_path / "failures"
    marker.write_text("x")
    assert get(actor.book.remote(marker)) == 1
    marker = tmp_path / "more failures"
    marker.write_text("xxx")
    with pytest.raises(DatabaseError):
        get(actor.book.remote(marker))
    assert marker.read_text() == "x"


@pytest.mark.slow
@ISOLATIONS
@pytest.mark.parametrize("recovery", ["restart", "replay"])
def test_a_start_that_fails_is_repeated(isolation: str, recovery: str, tmp_path: Path) -> None:
    marker = tmp_path / "failures"
    marker.write_text("xx")
    options = {"isolation": isolation, "restart_policy": policy(max_restarts=9)}
    actor = ledger(marker, recovery=recovery, **options)
    assert get([actor.book.remote(), actor.incarnation.remote()]) == [1, 3]
    marker.write_text("xxxx")
    zray.kill(actor, no_restart=False)
    assert get(actor.book.remote()) == (1 if recovery == "restart" else 2)


@pytest.mark.slow
def test_a_listed_exception_during_a_replay_is_a_crash_and_not_a_divergence(tmp_path: Path) -> None:
    actor, marker = ledger(recovery="replay"), tmp_path / "failures"
    assert get(actor.book.remote(marker)) == 1
    marker.write_text("xxxx")
    zray.kill(actor, no_restart=False)
    assert get(actor.book.remote()) == 2


@pytest.mark.slow
@pytest.mark.parametrize(("recovery", "isolation"), [("replay", "process"), ("state", "shared")])
def test_a_durable_actor_forgets_a_crashing_call_that_has_called_others(
    recovery: str, isolation: str, tmp_path: Path
) -> None:
    options = {"recovery": recovery, "isolation": isolation, "durable": str(tmp_path)}
    options["name"] = recovery
    actor, other = ledger(**options), ledger(recovery="replay")
    assert get(actor.book.remote()) == 1
    with pytest.raises(DatabaseError):
        get(actor.forward_and_fail.remote(other))
    assert get([actor.book.remote(), actor.incarnation.remote()]) == [2, 2]
    zray.kill(actor)
    assert get(ledger(**options).book.remote()) == 3
    assert get(other.book.remote()) <= 2


@ISOLATIONS
@pytest.mark.parametrize("recovery", ["replay", "state"])
@pytest.mark.parametrize("options", [{}, {"after": 0.01}])
def test_a_crashing_call_of_an_actor_to_itself_is_not_resent(
    isolation: str, recovery: str, options: dict[str, Any]
) -> None:
    actor = ledger(isolation=isolation, recovery=recovery)
    get(actor.fail_soon.remote(**options))
    wait_until(lambda: get(actor.incarnation.remote()) > 1)
    assert get([actor.book.remote(), actor.incarnation.remote()]) == [1, 2]


@pytest.mark.parametrize("recovery", ["restart", "replay"])
def test_every_call_of_a_crashing_batch_gets_the_exception(recovery: str) -> None:
    actor = ledger(recovery=recovery)
    for ref in [actor.fail_together.remote(item) for item in range(3)]:
        with pytest.raises(DatabaseError):
            get(ref)
    assert get([actor.book.remote(), actor.incarnation.remote()]) == [1, 2]


def test_the_rate_limit_ends_an_actor() -> None:
    actor = ledger(restart_policy=policy(max_restarts=2, window=600))
    for _ in range(3):
        with pytest.raises(DatabaseError):
            get(actor.fail.remote())
    ended = get(zray.watch(actor))
    assert (ended.reason, ended.message) == (
        "crashed",
        "its Ledger.fail raised DatabaseError: it is down",
    )
    with pytest.raises(ActorDiedError, match="allows only 2 restarts in 600 s"):
        get(actor.book.remote())


def test_a_start_that_always_fails_ends_with_its_exception(tmp_path: Path) -> None:
    marker = tmp_path / "failures"
    marker.write_text("xxxx")
    actor = ledger(marker, restart_policy=policy(max_restarts=2, window=None))
    with pytest.raises(ActorDiedError, match="DatabaseError: it is down"):
        get(actor.book.remote())
    assert marker.read_text() == "x"


def test_a_generator_crashes_even_after_it_has_yielded() -> None:
    actor = ledger()
    with pytest.raises(DatabaseError):
        get(actor.fail_halfway.remote())
    assert get(actor.incarnation.remote()) == 2


def test_a_huge_exception_arrives_as_text() -> None:
    with pytest.raises(zray.errors.TaskError, match="DatabaseError: xxx"):
        get(ledger().fail.remote(DatabaseError, "x" * 1_000_000))


def test_a_restart_that_waits_is_shown_and_can_be_killed() -> None:
    actor = ledger(name="waits", restart_policy=policy(backoff=600))
    with pytest.raises(ActorUnavailableError):
        get(actor.die.remote())
    with pytest.raises(DatabaseError):
        get(actor.fail.remote())
    waiting = actor.book.remote()
    row = row_of("waits")
    assert (row.state, 500 < row.restart_in_s <= 600) == ("RESTARTING", True)
    assert [(each["reason"], each["delay_s"]) for each in row.restarts] == [
        ("crashed", 0),
        ("crashed", 600),
    ]
    assert abs(row.restarts[1]["time_ms"] / 1000 - time.time()) < 100
    assert "it backs off for" in str(state.why(waiting))
    assert "crashes repeatedly" in " ".join(state.ask("status")["problems"])
    zray.kill(actor)
    with pytest.raises(ActorDiedError):
        get(waiting)
    wait_until(lambda: row_of("waits").state == "DEAD")
    row = row_of("waits")
    assert (row.end_reason, len(row.restarts)) == ("killed", 2)


@pytest.mark.slow
def test_plain_max_restarts_backs_off_only_in_a_crash_loop() -> None:
    actor = ledger(name="loops", restart_policy=None, max_restarts=-1)
    for _ in range(4):
        with pytest.raises(ActorUnavailableError):
            get(actor.die.remote())
    assert [each["delay_s"] for each in row_of("loops").restarts] == [0] * 4
    actor.die.options(max_task_retries=-1).remote()
    wait_until(lambda: any(each["delay_s"] >= 0.2 for each in row_of("loops").restarts))
    zray.kill(actor)


@pytest.mark.parametrize(
    "arguments",
    [
        *({"max_restarts": -2}, {"max_restarts": 1.5}, {"window": 0}, {"window": "1"}),
        *({"backoff": (2, 1)}, {"backoff": (0, 1)}, {"backoff": (1,)}, {"backoff": float("nan")}),
        *({"on": (KeyboardInterrupt,)}, {"on": ValueError()}),
    ],
)
def test_an_invalid_policy_is_refused(arguments: dict[str, Any]) -> None:
    with pytest.raises(OptionError, match=f"RestartPolicy.{next(iter(arguments))}="):
        zray.RestartPolicy(**arguments)


@pytest.mark.parametrize(
    "options",
    [
        *({"max_restarts": 0}, {"recovery": "none"}, {"restart_policy": {"window": 1}}),
        {"recovery": "replay", "restart_policy": zray.RestartPolicy(0)},
    ],
)
def test_options_that_contradict_a_policy_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(OptionError):
        ledger(**options)
