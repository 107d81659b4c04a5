"""The features of actors, each with one check that holds for every kind, mode and caller."""

from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

import zray
from tests.behaviour import subjects
from tests.behaviour.kinds import CONCURRENT, HOME, JOURNALED, KEYED, SERVED, UNKEYED, get
from tests.waiting import wait_until
from zray import errors


@dataclass(frozen=True)
class Feature:
    check: Callable
    options: dict = field(default_factory=dict)
    has_batches: bool = False
    classes: tuple | None = None
    """A plain and an async class, in place of the usual ones."""
    ends_incarnation: bool = False
    attach: Callable | None = None
    """Applies the feature to an existing actor. The check finds its result in `case.attached`."""
    refused_by: tuple = ()
    """The kinds and modes for which the creation or `attach` raises."""
    refusal: str = ""
    """A part of that error's message, if the feature has an error of its own."""
    limits: dict = field(default_factory=dict)
    """For a kind, what the manual says in place of "yes"."""


FEATURES = {}


def feature(name, **fields):
    return lambda check: FEATURES.setdefault(name, Feature(check, **fields))


def fails(ref, error):
    with pytest.raises(error):
        get(ref)


def cancel(ref):
    # A cancellation that overtakes its call is answered only at the call's turn.
    wait_until(lambda: zray.cancel(ref) or zray.wait([ref], timeout=0.1)[0])
    fails(ref, errors.TaskCancelledError)


@feature("a backlog runs in order", limits=dict.fromkeys(CONCURRENT, "any order"))
def backlog(case, actor):
    numbers = list(range(1100))  # More than the recursion limit.
    with case.saturated():
        refs = [actor.add.remote(number) for number in numbers]
    assert get(refs) == numbers
    assert (sorted if case.kind in CONCURRENT else list)(case.rows()) == numbers


@feature("large values, references and handles")
def values(case, actor):
    large = bytes(range(256)) * 2000
    assert get([actor.echo.remote(large), actor.echo.remote(zray.put(large))]) == [large] * 2
    assert get(get(actor.echo.remote([zray.put("nested")]))) == ["nested"]
    add = zray.remote(lambda handle: zray.get(handle.add.remote("from a task")))
    get(add.options(label_selector=HOME).remote(actor))
    assert case.rows() == ["from a task"]


@feature("exceptions and `num_returns`")
def returns(case, actor):
    fails(actor.echo.remote(KeyError()), KeyError)
    assert get(actor.echo.options(num_returns=2).remote("ab")) == ["a", "b"]
    fails(actor.echo.options(num_returns=2).remote("abc")[0], ValueError)
    first, second = actor.items.options(num_returns=2).remote(["a", KeyError()])
    assert get(first) == "a"
    fails(second, KeyError)
    assert actor.add.options(num_returns=0).remote("silent") is None
    wait_until(lambda: case.rows() == ["silent"])


@feature("generators")
def generators(case, actor):
    items = actor.items.options(_generator_backpressure_num_objects=2)
    assert [*map(get, items.remote(range(9)))] == [*range(9)]
    stream = items.remote(["a", KeyError()])
    assert get(next(stream)) == "a"
    with pytest.raises(KeyError):
        get(next(stream))
    stream = items.remote(range(10**12))
    assert get(next(stream)) == 0
    del stream
    assert case.rows() == []


@feature("`retry_exceptions`")
def retries(case, actor):
    assert get(actor.flaky.remote("value", 2)) == 3
    assert [*map(get, actor.flaky_items.remote("stream", 2))] == ["first", 3]
    assert get(actor.flaky_items.options(num_returns=2).remote("pair", 2)) == ["first", 3]
    fails(actor.flaky.remote("hopeless", 9), ConnectionError)
    with pytest.raises(ConnectionError):
        get([*actor.flaky_items.remote("hopeless stream", 9)])
    fails(actor.flaky.options(retry_exceptions=[KeyError]).remote("unlisted", 9), ConnectionError)
    assert [*map(case.rows().count, ("hopeless", "hopeless stream", "unlisted"))] == [3, 3, 1]


@feature("`cancel` of a waiting call", limits={"served": "between methods"})
def cancel_waiting(case, _actor):
    with case.stalled() as add:
        first, second, third = map(add.remote, "abc")
        cancel(second)
    get([first, third])
    assert sorted(case.rows()) == ["a", "c"]


@feature("`cancel` of a running call", limits={"served": "generators"})
def cancel_running(case, actor):
    if case.kind == "served":
        stream = actor.items.remote(range(10**12))
        assert get(next(stream)) == 0
        cancel(stream.completed())
    else:
        cancel(case.hold("cancelled"))
    assert case.rows() == []


@feature("`timeout`")
def deadlines(case, _actor):
    with case.stalled() as add:
        kept = add.options(timeout=600).remote("kept")
        fails(add.options(timeout=0.02).remote("late"), errors.DeadlineExceededError)
        cancel(add.remote("marker"))  # Its cancellation follows that of the expired call.
    get(kept)
    assert case.rows() == ["kept"]


@feature("`batch_size`", has_batches=True)
def batches(case, actor):
    refs = [actor.add_all.remote(number) for number in range(6)]
    assert get(refs[:4]) == [(0, 4), (1, 4), (2, 4), (3, 4)]
    assert get(actor.echo_all.remote("after its wait")) == "after its wait"
    assert get(refs[4:]) == [(4, 2), (5, 2)]
    # A journal lets quick calls share a checkpoint, but a reply must not wait for a batch to fill.
    get([actor.add_all.remote(number) for number in range(400)])
    with case.saturated():
        before, waiting = actor.add.remote("before"), actor.add_all.remote(6)
    assert get(before) == "before"
    cancel(waiting)


@feature("`after` and `every`")
def timers(case, actor):
    never = actor.add.options(after=600).remote("never")
    assert get(actor.add.options(after=0.01).remote("once")) == "once"
    ticks = actor.add.options(every=0.01).remote("tick")
    wait_until(lambda: case.rows()[:3] == ["once", "tick", "tick"])
    cancel(ticks)
    cancel(never)


@feature(
    "`concurrency_groups`",
    options={"concurrency_groups": {"side": 1}},
    refused_by=(*KEYED, *SERVED, *JOURNALED),
)
def concurrency_groups(case, actor):
    with case.saturated():
        waiting = actor.add.remote("default")
        assert get(actor.read.options(concurrency_group="side").remote()) == []
    assert get(waiting) == "default"
    fails(actor.add.options(concurrency_group="unknown").remote(0), errors.OptionError)


@feature(
    "`max_pending_calls`",
    options={"max_pending_calls": 3},
    refused_by=SERVED,
)
def pending_calls(case, actor):
    refs = []
    with case.saturated(), pytest.raises(errors.PendingCallsLimitError):
        refs.extend(actor.add.remote(number) for number in range(3))
    assert get(refs) == sorted(case.rows()) != []


@feature("`current_actor`")
def current_actor(case, actor):
    assert get(actor.is_current.remote(actor))
    get(actor.remind.remote("reminder"))
    wait_until(lambda: case.rows() == ["reminder"])


@feature(
    "topics",
    attach=lambda case: zray.topic(case.name).subscribe(case.actor.on_message, prefix="a"),
)
def topics(case, _actor):
    topic = zray.topic(case.name)
    for number, key in enumerate(("a1", "b", "a2")):
        topic.publish(key, number)
    topic.flush()
    assert sorted(case.rows()) == [("a1", 0), ("a2", 2)]


@feature(
    "`watch` and `kill`",
    ends_incarnation=True,
    attach=lambda case: zray.watch(case.actor),
    limits=dict.fromkeys(KEYED, "at a wait"),
)
def watch(case, actor):
    assert case.rows() == []
    assert not zray.wait([case.attached], timeout=0)[0]
    if case.kind == "keyed":  # The kill of a key takes effect where its method waits.
        pending = actor.wait_for.remote([actor.add.options(after=600).remote("never")])
    else:
        pending = actor.add_all.remote(0) if case.kind in SERVED else case.hold("killed")
    zray.kill(actor)
    assert get(case.attached).reason == "killed"
    fails(pending, errors.ActorDiedError)


@feature("`exit_actor`", ends_incarnation=True)
def exits(_case, actor):
    assert get(actor.add.remote("last")) == "last"
    fails(actor.leave.remote(), errors.ActorDiedError)


@feature(
    "`max_restarts`",
    ends_incarnation=True,
    options={"max_restarts": 1, "max_task_retries": 1},
    refused_by=(*SERVED, "none"),
)
def restarts(case, actor):
    get(actor.add.remote("before"))
    get(actor.crash_once.remote(case.folder / "crashed"))
    assert case.rows() == (["before", "crash"] if case.mode in JOURNALED else ["crash"])


@feature(
    "`restart_policy`",
    ends_incarnation=True,
    options={"restart_policy": zray.RestartPolicy(on=(ConnectionError,))},
    refused_by=(*SERVED, "none"),
)
def restart_policy(case, actor):
    get(actor.add.remote("before"))
    fails(actor.echo.remote(ValueError()), ValueError)
    assert case.rows() == ["before"]
    fails(actor.flaky.options(max_task_retries=0).remote("undone", 1), ConnectionError)
    assert case.rows() == (["before"] if case.mode in JOURNALED else [])


_READING = subjects.Reading, subjects.AsyncReading


@feature("`read_only`", classes=_READING, refused_by=UNKEYED, refusal="needs KeyedActors")
def read_only(case, actor):
    assert get(actor.view.remote()) == ([], None)
    assert case.keyed.keys() == []
    get(actor.add.remote("committed"))
    assert get([actor.view.remote(), actor.view.remote()]) == [(["committed"], None)] * 2
    assert case.rows() == ["committed"]


@feature(
    "`set_progress`",
    attach=lambda case: get(case.actor.report.remote("over", [])),
    refused_by=UNKEYED,
    refusal="only in the methods of KeyedActors",
)
def progress(case, _actor):
    zray.upgrade(case.keyed, _READING[case.kind == "keyed async"])
    actor = case.actor = case.keyed["key"]
    never = actor.add.options(after=600).remote("never")
    running = actor.report.remote("half", [never])
    wait_until(lambda: get(actor.view.remote()) == ([], "half"))
    cancel(never)
    fails(running, errors.TaskCancelledError)
    assert get(actor.view.remote()) == ([], None)


@feature(
    "`request_id`",
    attach=lambda case: case.actor.add.options(request_id="first"),
    refused_by=UNKEYED,
    refusal="only the keys of KeyedActors",
)
def request_ids(case, actor):
    assert get([case.attached.remote("a"), case.attached.remote("a")]) == ["a", "a"]
    fails(case.attached.remote("b"), errors.OptionError)
    get(actor.add.options(request_id="second").remote("a"))
    assert case.rows() == ["a", "a"]


@feature(
    "`StoredList` and `StoredDict`",
    classes=(subjects.Storing, subjects.AsyncStoring),
    limits=dict.fromkeys(UNKEYED, "in memory"),
)
def stored_collections(case, actor):
    for name in ("ann", "bob", "ann"):
        get(actor.add.remote(name))
        users = get(actor.visit.remote(name))
    assert (type(users), users) == (dict, {"ann": {"count": 2}, "bob": {"count": 1}})
    assert (type(rows := case.rows()), rows) == (list, ["ann", "bob", "ann"])


def _upgrade(case):
    get(case.actor.add.remote("old"))
    zray.upgrade(case.keyed if case.kind in KEYED else case.actor, subjects.Upgraded)
    if case.kind in KEYED:
        case.actor = case.keyed["key"]


@feature("`upgrade`", attach=_upgrade, refused_by=SERVED)
def upgrade(_case, actor):
    assert get(actor.count.remote()) == 1
