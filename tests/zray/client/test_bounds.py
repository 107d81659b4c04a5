"""Tests the small parts of a client at their limits."""

import sys
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

import zray
from zray import errors
from zray.client import data_calls, global_state, placement_groups
from zray.client.deferred_calls import DeferredCalls
from zray.client.metrics import Metrics
from zray.client.receiver import Receiver
from zray.groups import views


@pytest.mark.reaches("client.deferred_calls._CALLS_MAX", 2)
def test_a_finalizer_that_defers_too_many_calls_gets_an_error():
    runtime = MagicMock()
    runtime.session.tasks.take_numbers.return_value = 10
    deferred = DeferredCalls(runtime)
    assert [deferred.add(print).key for _ in range(2)] == [10, 11]
    with pytest.raises(errors.ReentrantWaitError, match="more than 2 calls"):
        deferred.add(print)
    assert len(deferred.calls) == 2


@pytest.mark.reaches("client.global_state._ENTRYPOINT_LEN_MAX", 10)
def test_a_long_command_line_is_truncated(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py", "--seed", "7"])
    assert global_state._entrypoint() == "train.py …"


@pytest.mark.reaches("client.placement_groups._CACHE_MAX", 1)
def test_the_bundles_of_a_forgotten_group_are_requested_again(monkeypatch):
    monkeypatch.setattr(placement_groups, "_bundle_cache", {})
    runtime = Mock()
    runtime.rpc.request.side_effect = [
        [{"bundles": [{"resources": {"CPU": n}}]}] for n in (1, 2, 1)
    ]
    found = [placement_groups.bundles_of(runtime, group) for group in (b"a", b"b", b"b", b"a")]
    assert [bundle["CPU"] for (bundle,) in found] == [1, 2, 2, 1]


@pytest.mark.reaches("METRIC_ROWS_MAX", 2)
@pytest.mark.reaches("METRIC_TEXT_MAX", 20)
def test_further_metrics_go_into_the_next_message_and_shortened_tags_stay_distinct():
    sent, paths = [], ["/" * 20, "/" * 30 + "a", "/" * 30 + "b", "\udcfe", "\udcff"]
    metrics = Metrics(SimpleNamespace(notify=sent.append), Mock())
    for _report in range(2):
        for path in paths:
            metrics.count("hits", "", {"path": path}, 1)
        metrics.send()
    assert [len(message.rows) for message in sent] == [2, 2, 1] * 2
    tags = [row.tags[0][1] for message in sent for row in message.rows]
    assert tags[:5] == tags[5:]
    assert len(set(tags)) == 5
    assert (tags[0], tags[1][:4]) == (paths[0], "///…")
    assert all(len(tag) <= 20 for tag in tags)


@pytest.mark.reaches("GATEWAY_CALL_BYTES_MAX", 10)
def test_the_arguments_of_a_data_call_are_limited():
    data_calls.check_size(bytes(10))
    with pytest.raises(errors.OptionError, match="send them in parts"):
        data_calls.check_size(bytes(11))


def test_a_flood_of_malformed_messages_is_counted_in_few_warnings(caplog):
    receiver = SimpleNamespace(_session=SimpleNamespace(unhandled=0))
    for _ in range(1024):
        Receiver._log_malformed(receiver, (b"sender", b"", []), ValueError())
    assert len(caplog.messages) == 11
    assert "1024 so far" in caplog.messages[-1]


@pytest.mark.reaches("groups.views._LOOKUPS_MAX", 3)
def test_a_stored_group_without_a_successor_raises_after_some_lookups(monkeypatch):
    lookup = Mock(return_value=None)
    monkeypatch.setattr(views, "named_handle", lookup)
    monkeypatch.setattr(views, "call", Mock(side_effect=errors.ActorDiedError("it has ended")))
    membership = views.Membership.__new__(views.Membership)
    membership.coordinator, membership.runtime, membership._is_stored = Mock(), Mock(), True
    membership._is_durable = False
    membership.coordinator._route.name = ("namespace", "group")
    with pytest.raises(errors.ActorDiedError):
        membership.request("view")
    assert lookup.call_count == 3


@pytest.mark.reaches("actor._NAME_ATTEMPTS_MAX", 3)
def test_get_if_exists_gives_up_on_a_name_without_a_living_actor(monkeypatch):
    create = Mock(side_effect=errors.NameTakenError("the name is taken"))
    monkeypatch.setattr("zray.actor.named_handle", lambda *_name: None)
    monkeypatch.setattr("zray.actor.ActorClass._create", create)
    cls = zray.remote(type("Plain", (), {})).options(name="taken", get_if_exists=True)
    with pytest.raises(errors.ActorUnavailableError, match="try again later"):
        cls._get_or_create(Mock(), (), {})
    assert create.call_count == 3


@pytest.mark.reaches("actor._VARIANTS_MAX", 2)
@pytest.mark.reaches("remote_function._VARIANTS_MAX", 2)
def test_more_option_sets_than_are_cached_keep_their_values():
    amounts = [1, 2, 3, 4] * 2
    for remote in map(zray.remote, (lambda: None, type("Plain", (), {}))):
        assert [remote.options(num_cpus=each)._options.num_cpus for each in amounts] == amounts
        assert len(remote._variants) <= 2
