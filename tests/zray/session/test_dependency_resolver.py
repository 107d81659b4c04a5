"""Tests how a session resolves the references among the arguments of tasks, calls and maps."""

from functools import partial

import msgpack
import pytest

from tests.argument_records import record
from tests.whitebox.cluster.interrupting import interrupted_at, places_of
from tests.wire import decode
from tests.zray.session.test_session import BOOM, ME, ONE, TWO, WORKER, Client
from zray.protocol import messages, outcome
from zray.protocol.arguments import unpack_record
from zray.protocol.attempts import attempt_id
from zray.protocol.codec import encode
from zray.protocol.ids import object_id
from zray.protocol.limits import COPIED_BYTES_MAX, COPIED_VALUE_BYTES_MIN
from zray.session.batches import MODE_CALLS

PLACE = outcome.stored(4096, 100_000)
MID_SIZED = b"\x80" + bytes(COPIED_BYTES_MAX // 4)


@pytest.fixture
def client():
    made = Client()
    yield made
    made.session.check()


def sent_record(client, number):
    """Return the record that a task was submitted with, or None if it still waits."""
    client.session.flush()
    batch = client.session.tasks.batch_of(number)
    return batch and unpack_record(msgpack.unpackb(batch.payload)[number - batch.first])


def entry(number, found):
    return [object_id(ME, number), found]


# -- hard dependencies ---------------------------------------------------------------------------


def test_each_position_gets_the_value_of_its_reference(client):
    ready, late = client.submit(), client.submit()
    client.arrive(ready, ONE)
    ref_args = {ready: [0, "again"], late: [2]}
    number = client.session.resolver.submit_task(client.function, record(), ref_args, None)
    assert sent_record(client, number) is None
    client.arrive(late, TWO)
    wanted = {0: entry(ready, ONE), "again": entry(ready, ONE), 2: entry(late, TWO)}
    assert sent_record(client, number).entries == wanted
    assert not client.session.resolver.tasks


def test_a_large_value_is_named_by_its_location(client):
    here, remote = client.submit(), client.submit()
    client.arrive(here, PLACE)
    client.arrive(remote, outcome.REMOTE_OUTCOME)
    local, mixed = client.hold(here), client.hold(here, remote)
    assert sent_record(client, local).entries == {0: entry(here, PLACE)}
    inputs = [client.session.tasks.batch_of(number).inputs.remote for number in (local, mixed)]
    assert inputs == [(), [object_id(ME, here), object_id(ME, remote)]]


def stage_of(client, number):
    client.session.flush()
    return client.session.tasks.batch_of(number).inputs.stage


def test_the_stage_grows_along_a_chain_of_stored_results(client):
    load = client.submit()
    second = client.hold(load)
    third = client.hold(second)
    last = client.hold(third)
    client.arrive(load, PLACE)
    assert stage_of(client, second) == 1
    client.arrive(second, outcome.REMOTE_OUTCOME)
    assert stage_of(client, third) == 2
    client.arrive(third, ONE)
    assert stage_of(client, last) == 0


def test_only_the_first_task_that_takes_an_existing_result_is_its_consumer(client):
    weights = client.submit()
    client.arrive(weights, PLACE + attempt_id(ME, 1, 0))
    tasks = [client.hold(weights) for _ in range(3)]
    assert [stage_of(client, number) for number in tasks] == [1, 0, 0]


@pytest.mark.parametrize("failed_before", [False, True])
def test_an_error_fails_the_task_without_its_other_arguments(client, failed_before):
    failing, other = client.submit(), client.submit()
    if failed_before:
        client.arrive(failing, BOOM)
    number = client.hold(other, failing)
    if not failed_before:
        client.arrive(failing, BOOM)
    assert client.session.results[number] == BOOM
    client.arrive(other, ONE)
    assert sent_record(client, number) is None
    assert not client.session.resolver.waiting


def test_a_cancelled_task_is_never_submitted(client):
    argument = client.submit()
    number = client.hold(argument)
    assert client.session.cancel_unsent(number, BOOM)
    client.arrive(argument, ONE)
    assert sent_record(client, number) is None
    assert client.session.results[number] == BOOM


# -- often-copied values -------------------------------------------------------------------------


def private_value(client, value):
    """Put a value that the session can move to the store, and return its number."""
    session, number = client.session, client.session.tasks.take_numbers()
    session.results[number] = value
    session.references.store_private = lambda key: session.results.update({key: PLACE})
    session.references.register_private = lambda _key, _held: None
    return number


def is_copied(client, key, actor=b""):
    made = record()
    assert client.session.resolver.resolve_now(made, {key: [0]}, actor)
    return made.entries[0][1][0] in outcome.VALUES


def test_a_mid_sized_value_moves_to_the_store_after_repeated_copies(client):
    key = private_value(client, MID_SIZED)
    assert [is_copied(client, key) for _ in range(6)] == [True] * 4 + [False] * 2
    assert client.session.references.is_shared(key)


def test_the_first_copy_for_each_actor_is_free(client):
    key, actors = private_value(client, MID_SIZED), [bytes([each]) for each in range(100)]
    assert all(is_copied(client, key, actor) for actor in actors)
    assert [is_copied(client, key, actor) for actor in actors[:4]] == [True] * 3 + [False]


def test_a_small_value_is_always_copied(client):
    key = private_value(client, b"\x80" + bytes(COPIED_VALUE_BYTES_MIN - 2))
    assert all(is_copied(client, key) for _ in range(1000))


def test_the_copy_counts_are_bounded(client):
    for _ in range(1000):
        is_copied(client, private_value(client, MID_SIZED))
    assert len(client.session.resolver._copies) <= 256


# -- soft dependencies ---------------------------------------------------------------------------


def with_nested(client, *keys):
    nested = map(client.session.references.id_of, keys)
    return client.session.resolver.submit_task(client.function, record(nested=nested), {}, None)


def nested_values(client, number):
    found = sent_record(client, number)
    return found and list(found.nested.values())


def tick(client, times=4):
    for _ in range(times):
        client.session.resolver.tick()


def test_a_task_inlines_the_values_of_nested_references(client):
    first, second = client.submit(), client.submit()
    number = with_nested(client, first, second)
    client.arrive(second, TWO)
    assert nested_values(client, number) is None
    client.arrive(first, ONE)
    assert nested_values(client, number) == [ONE, TWO]
    tick(client, 1)
    assert not client.session.needs_tick


@pytest.mark.parametrize("found", [BOOM, PLACE])
def test_a_nested_error_or_large_value_is_not_inlined_and_the_task_runs(client, found):
    inside = client.submit()
    number = with_nested(client, inside)
    client.arrive(inside, found)
    assert nested_values(client, number) == [None]
    assert number not in client.session.results


def test_a_task_is_sent_once_without_a_late_value(client):
    quick, late = client.submit(), client.submit()
    number = with_nested(client, quick, late)
    client.arrive(quick, ONE)
    tick(client, 3)
    assert nested_values(client, number) is None
    tick(client, 1)
    assert nested_values(client, number) == [ONE, None]
    assert nested_values(client, with_nested(client, late)) == [None], (
        "the reference is known to be late"
    )
    client.arrive(number, TWO)
    client.arrive(late, ONE)
    assert nested_values(client, number) is None


def test_tasks_keep_waiting_while_older_ones_are_being_sent(client):
    insides = [client.submit() for _ in range(5)]
    numbers = [with_nested(client, each) for each in insides]
    for inside in insides[:-1]:
        tick(client, 3)
        client.arrive(inside, ONE)
    assert nested_values(client, numbers[-1]) is None


def test_finished_foreign_and_numerous_references_are_not_soft_dependencies(client):
    here = client.submit()
    client.arrive(here, ONE)
    assert sent_record(client, with_nested(client, here, object_id(b"another!", 1)))
    assert sent_record(client, with_nested(client, *(client.submit() for _ in range(17))))


def test_timeouts_back_off_exponentially(client):
    waited = []
    for index in range(120):
        if sent_record(client, with_nested(client, client.submit())) is None:
            waited.append(index)
            tick(client)
    assert waited == [0, 1, 6, 27, 112]


def test_a_timeout_does_not_submit_a_cancelled_task(client):
    inside = client.submit()
    number = with_nested(client, inside)
    assert client.session.cancel_unsent(number, BOOM)
    tick(client)
    client.arrive(inside, ONE)
    assert sent_record(client, number) is None
    assert client.session.results[number] == BOOM


# -- maps ----------------------------------------------------------------------------------------


def map_over(client, *keys):
    batch = client.session.tasks.map_batch(client.function, MODE_CALLS, len(keys), [])
    client.session.resolver.submit_map(batch, [(record(), {k: [0]} if k else {}) for k in keys])
    return batch.first


def test_a_map_waits_for_all_items_and_passes_an_error_to_its_item(client):
    good, bad = client.submit(), client.submit()
    first = map_over(client, good, None, bad, good)
    client.arrive(bad, BOOM)
    assert sent_record(client, first) is None
    client.arrive(good, ONE)
    entries = [sent_record(client, first + item).entries.get(0) for item in range(4)]
    assert entries == [entry(good, ONE), None, entry(bad, BOOM), entry(good, ONE)]


# -- asynchronous exceptions ---------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize("by_profiler", [False, True])
@pytest.mark.parametrize("found", [ONE, BOOM], ids=["value", "error"])
def test_an_interrupted_arrival_submits_or_fails_each_dependent_once(found, by_profiler):
    def prepare():
        client = Client()
        argument = client.submit()
        hard = [client.hold(argument), client.hold(argument)]
        others = [with_nested(client, argument), map_over(client, argument)]
        client.sent(messages.Submit)
        message = decode(encode(messages.Results(argument, 0, 1, True, 0)))
        return client, hard, others, partial(arrive, client.session, message)

    def arrive(session, message):
        session.handle(WORKER, message, [msgpack.packb([found])])
        session.after_arrival()

    for place, count in places_of(prepare()[-1], by_profiler=by_profiler).items():
        for occurrence in range(1, count + 1):
            client, hard, others, event = prepare()
            interrupted_at(place, occurrence, event, by_profiler=by_profiler)
            client.session.repair_after_interrupt()
            event()
            rows = [row for (rows,) in client.sent(messages.Submit) for row in rows]
            submitted = [row[1] + item for row in rows for item in range(row[3], row[4])]
            assert sorted(submitted) == sorted(others + hard * (found == ONE)), place
            assert found == ONE or [client.session.results[each] for each in hard] == [BOOM] * 2
            assert not client.session.resolver.waiting
            client.session.check()


@pytest.mark.reaches("session.dependency_resolver._TRACKED_MAX", 1)
def test_a_value_whose_copies_were_forgotten_moves_to_the_store_later(client):
    first, second = private_value(client, MID_SIZED), private_value(client, MID_SIZED)
    assert all(is_copied(client, key) for key in [first, second] * 10)
    assert not all(is_copied(client, first) for _ in range(10))


@pytest.mark.reaches("BATCH_BYTES_MAX", 100)
def test_a_batch_is_closed_when_its_arguments_are_large(client):
    tasks = client.session.tasks
    numbers = [tasks.submit(client.function, bytes(60), None) for _ in range(5)]
    client.session.flush()
    assert [tasks.batch_of(number).count for number in numbers] == [2, 2, 2, 2, 1]
