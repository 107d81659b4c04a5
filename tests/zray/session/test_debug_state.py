"""Tests the debug state that a session reports for its objects, tasks and calls."""

import pytest

from tests.argument_records import record
from zray.protocol import outcome
from zray.protocol.ids import object_id
from zray.protocol.specs import TaskSpec
from zray.session import debug_state
from zray.session.routes import ALIVE, ActorCall
from zray.session.session import Session

PROCESS, NODE, WORKER = b"process1", b"node----", b"worker-1"
ACTOR = object_id(PROCESS, 900)
SPEC = [b"hash", "work", {}, 1, 3, None, 0, {}, 0]


def new_session():
    session = Session(PROCESS, NODE, lambda _what, _reason: b"")
    task_class = session.tasks.register_class(TaskSpec(*SPEC))
    return session, task_class


def about(session, number):
    return debug_state.describe_object(session, object_id(PROCESS, number))


def test_a_task_goes_from_gathering_to_submitted_to_ready():
    session, task_class = new_session()
    number = session.tasks.submit(task_class, b"", None)
    assert about(session, number) == {"state": "GATHERING", "name": "work"}
    session.flush()
    assert about(session, number) == {"state": "SUBMITTED", "name": "work", "first": number}
    session.tasks.results_arrived(number, 0, 1, [b"\x80value"], False)
    assert about(session, number) == {"state": "READY", "how": "a value"}
    session.results[number] = outcome.error(b"")
    assert about(session, number)["how"] == "error"


def test_a_waiting_task_lists_its_missing_arguments():
    session, task_class = new_session()
    awaited = session.tasks.submit(task_class, b"", None)
    session.flush()
    session.resolver.clock = lambda: 5.0
    number = session.resolver.submit_task(task_class, record(), {awaited: [0]}, None)
    session.resolver.clock = lambda: 7.5
    waits_for = [object_id(PROCESS, awaited)]
    said = {"name": "work", "actor": b"", "since_s": 2.5, "waits_for": waits_for}
    assert about(session, number) == {"state": "HELD", **said}
    assert debug_state.waiting_rows(session, 10) == [
        {"task": object_id(PROCESS, number), "count": 1, **said}
    ]
    session.tasks.results_arrived(awaited, 0, 1, [b"\x80value"], False)
    session.after_arrival()
    assert debug_state.waiting_rows(session, 10) == []
    assert about(session, number)["state"] == "SUBMITTED"


def test_the_list_of_waiting_tasks_is_bounded_but_counts_all():
    session, task_class = new_session()
    awaited = session.tasks.submit(task_class, b"", None)
    session.flush()
    for _ in range(5):
        session.resolver.submit_task(task_class, record(), {awaited: [0]}, None)
    assert [row["count"] for row in debug_state.waiting_rows(session, 3)] == [1, 1, 1, 2]


def call(session, route, arguments=b""):
    number = session.tasks.take_numbers()
    session.actors.call(route, ActorCall(number, "rest@group", 1, arguments, None, 0))
    return number


def test_a_call_waits_for_the_actor_location_and_then_is_sent():
    session, _task_class = new_session()
    route = session.actors.route(ACTOR)
    first, second = call(session, route), call(session, route)
    assert about(session, first) == {"state": "WAITS_FOR_ACTOR", "name": "rest", "actor": ACTOR}
    session.actors.state_changed(ACTOR, ALIVE, WORKER, "ipc://w", 0, b"")
    said = about(session, second)
    assert (said["state"], said["worker"], said["ahead"]) == ("SENT", WORKER, 1)


def test_a_blocked_call_names_the_call_that_blocks_it():
    session, _task_class = new_session()
    route = session.actors.route(ACTOR)
    first, second = call(session, route, None), call(session, route)
    said = about(session, second)
    assert said["state"] == "BEHIND"
    assert said["waits_for"] == [object_id(PROCESS, first)]


def test_an_unknown_id_is_reported_as_unknown():
    session, _task_class = new_session()
    assert about(session, 77) == {"state": "UNKNOWN"}
    assert debug_state.describe_object(session, b"somebody-elses--") == {"state": "UNKNOWN"}


@pytest.mark.reaches("session.debug_state.AWAITED_MAX", 2)
def test_further_missing_arguments_are_listed_when_the_first_have_arrived():
    session, task_class = new_session()
    awaited = [session.tasks.submit(task_class, b"", None) for _ in range(3)]
    session.flush()
    ref_args = {key: [at] for at, key in enumerate(awaited)}
    number = session.resolver.submit_task(task_class, record(), ref_args, None)
    ids = [object_id(PROCESS, each) for each in awaited]
    assert about(session, number)["waits_for"] == ids[:2]
    assert about(session, number)["unlisted"] == 1
    session.tasks.results_arrived(awaited[0], 0, 1, [b"\x80value"], False)
    session.after_arrival()
    assert about(session, number)["waits_for"] == ids[1:]
