"""Tasks that linger for the values of refs inside of their arguments.

What    Events into a session, messages out of its outbox; ends with check().
Never   opens a socket, or waits.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgpack
import pytest

from tests.zray.session.test_session import BOOM, ME, ONE, TWO, Client
from zray.protocol import outcome
from zray.protocol.ids import object_id

BLOB = outcome.holding([], b"\x80args")


@pytest.fixture
def client() -> Iterator[Client]:
    made = Client()
    yield made
    made.session.check()


def linger(client: Client, *keys: int | bytes) -> int:
    return client.session.linger(client.function, BLOB, list(keys), None)


def along(client: Client, number: int) -> dict | None:
    """Return the values that a task has taken along; None: it has not left."""
    client.session.flush()
    batch = client.session.tasks.batch_of(number)
    if batch is None:
        return None
    inner, filled = outcome.arguments_parts(msgpack.unpackb(batch.payload)[number - batch.first])
    assert inner == BLOB
    return filled


def look(client: Client, times: int = 4) -> None:
    for _ in range(times):
        client.session.lingering.look()


def test_it_leaves_with_the_values_when_all_have_come(client: Client) -> None:
    first, second = client.submit(), client.submit()
    number = linger(client, first, second)
    client.arrive(second, TWO)
    assert along(client, number) is None
    client.arrive(first, ONE)
    assert along(client, number) == {
        -1: [object_id(ME, first), ONE],
        -2: [object_id(ME, second), TWO],
    }
    look(client, 1)
    assert not client.session.lingering.tasks


@pytest.mark.parametrize("found", [BOOM, outcome.stored(4096, 100_000)])
def test_an_error_and_a_large_value_stay_behind_and_the_task_runs(client: Client, found) -> None:
    inside = client.submit()
    number = linger(client, inside)
    client.arrive(inside, found)
    assert along(client, number) == {}
    assert number not in client.session.results


def test_it_leaves_without_what_is_late_and_once(client: Client) -> None:
    quick, long = client.submit(), client.submit()
    number = linger(client, quick, long)
    client.arrive(quick, ONE)
    look(client, 3)
    assert along(client, number) is None
    look(client, 1)
    assert along(client, number) == {-1: [object_id(ME, quick), ONE]}
    assert linger(client, long) == 0, "not for that one again"
    client.arrive(number, TWO)
    client.arrive(long, ONE)
    assert along(client, number) is None


def test_they_linger_as_long_as_the_oldest_ones_leave(client: Client) -> None:
    insides = [client.submit() for _ in range(5)]
    numbers = [linger(client, each) for each in insides]
    for inside in insides[:-1]:
        look(client, 3)
        client.arrive(inside, ONE)
    assert along(client, numbers[-1]) is None


def test_none_lingers_for_what_is_here_or_of_another_process(client: Client) -> None:
    here = client.submit()
    client.arrive(here, ONE)
    assert linger(client, here, object_id(b"another!", 1)) == 0


def test_where_they_linger_in_vain_ever_fewer_do(client: Client) -> None:
    lingered = []
    for at in range(120):
        if linger(client, client.submit()):
            lingered.append(at)
            look(client)
    assert lingered == [0, 1, 6, 27, 112]


def test_one_that_is_cancelled_never_leaves(client: Client) -> None:
    inside = client.submit()
    number = linger(client, inside)
    assert client.session.cancel_unsent(number, BOOM)
    look(client)
    client.arrive(inside, ONE)
    assert along(client, number) is None
    assert client.session.results[number] == BOOM
