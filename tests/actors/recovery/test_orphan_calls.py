"""Tests that an actor refuses the calls that follow one whose arguments died with their sender."""

from unittest.mock import Mock

from zray.actors.actor_call import ActorCall
from zray.actors.recovery import orphan_calls
from zray.protocol.ids import object_id
from zray.protocol.method_names import IdempotencyKey, with_idempotency_key

DEAD, RETRY = b"dead----", b"retry---"


def call(sender, parent, position, stored=()):
    method = with_idempotency_key("m", IdempotencyKey(b"%016d" % parent, position, []))
    return ActorCall(sender, 0, b"a" * 16, position, method, 1, stored)


def test_a_dead_attempt_stays_refused_after_any_number_of_others(monkeypatch):
    monkeypatch.setattr(orphan_calls, "stored_inputs", list)
    monkeypatch.setattr(orphan_calls, "copied_inputs", list)
    values = Mock(find_lost=lambda _objects: (KeyError(), None), make_error=lambda *_: b"lost")
    orphans = orphan_calls.OrphanCalls(values, Mock())
    for parent in range(1100):
        assert orphans.check(call(DEAD, parent, 0, [object_id(DEAD, 1)])) == (b"lost", None)
    assert orphans.check(call(DEAD, 0, 1)) == (b"lost", None), "it would overtake the first call"
    assert orphans.check(call(RETRY, 0, 0)) == (None, None)
