"""Tests the session's table of watches."""

from zray.protocol import messages
from zray.protocol.ids import object_id
from zray.protocol.rows import ActorStatus
from zray.session.session import Session

PROCESS, NODE = b"nodeproc", b"node\0\0\0\0"
ACTOR = object_id(PROCESS, 7)


def test_a_dropped_watch_is_forgotten_unless_another_process_may_have_it() -> None:
    session = Session(PROCESS, NODE, lambda _kind, _reason: b"\x02")
    private, shared = session.tasks.take_numbers(), session.tasks.take_numbers()
    for number in (private, shared):
        session.watches.add(number, session.actors.route(ACTOR))
    session.references.share(shared)
    session.references.garbage.extend((private, shared))
    session.references.collect()
    assert set(session.watches.pending) == session.references.dropped_pending == {shared}

    row = [ACTOR, "DEAD", None, None, 1 << 30, b"\x02cause", "killed"]
    session.handle(NODE, messages.ActorState([ActorStatus(*row[:-1], reason=row[-1])]), [])
    session.references.collect()
    session.check()
    assert not any(session.needs_reader)
    assert not session.watches.pending


def test_the_watch_of_a_key_is_no_work_and_is_cancelled_when_it_is_dropped() -> None:
    session = Session(PROCESS, NODE, lambda _kind, _reason: b"\x02")
    shard, number = session.actors.route(ACTOR), session.tasks.take_numbers()
    session.actors.state_changed(ACTOR, "ALIVE", b"nodework", "endpoint", 0, b"")
    session.watches.add_key(number, shard, b"\x01")
    session.flush()
    assert shard.pending
    assert not any((session.is_needed, shard.work_count, session.outbox.calls))
    session.references.garbage.append(number)
    session.flush()
    session.check()
    assert len(session.outbox.calls) == 1
    assert not any((shard.pending, shard.watch_calls, session.results, *session.needs_reader))
