"""Tests that renewing a publisher's lease costs only the changes, and misses none of them."""

import sys

import pytest

import zray
from tests.waiting import wait_until
from zray.client import global_state
from zray.topics.publisher import Publisher


class User:
    def __init__(self, key):
        self.unread = 0

    def receive(self, _key, _text):
        self.unread += 1

    def count(self):
        return self.unread


@pytest.fixture
def inbox(node, request):
    return zray.topic(request.node.name)


@pytest.fixture
def users(node, request):
    users = zray.KeyedActors(User, name=request.node.name, shards=1)
    yield users
    zray.kill(users)


def cache_of(topic):
    return Publisher.of(global_state.runtime()).subscriptions((topic.name, topic.namespace))


def lines_of(action):
    """Return the number of lines of zray.topics that an action executes."""
    events = []

    def trace(frame, event, _argument):
        events.append(event)
        return trace if "/topics/" in frame.f_code.co_filename else None

    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(earlier)
    return events.count("line")


def test_a_message_costs_the_same_with_more_subscriptions_that_come_and_go(inbox, users):
    def send():
        inbox.publish("0/", "hello")
        assert inbox.flush(60)

    costs = []
    for numbers in (range(10), range(10, 200)):
        for number in numbers:
            inbox.subscribe(users[number].receive, prefix=f"{number}/")
        send()
        inbox.unsubscribe(users[numbers[-1]].receive)
        inbox.subscribe(users[-numbers[-1]].receive, prefix="0/")
        costs.append(lines_of(send))
    assert costs[1] < 2 * costs[0]
    assert zray.get([users[each].count.remote() for each in (0, -9, -199)], timeout=60) == [4, 3, 1]


def test_renewals_delete_the_rows_of_ended_subscribers_that_no_message_matches(inbox, users):
    single = zray.remote(num_cpus=0)(User).remote(0)
    for number in range(10):
        inbox.subscribe(users[number].receive, prefix=f"{number}/")
        inbox.subscribe(single.receive, prefix=f"{number}/")
    assert inbox.subscriber_count() == 11
    zray.kill(single)
    wait_until(lambda: inbox.publish("other", 0) or len(cache_of(inbox).by_key) == 10)


def test_a_late_reply_does_not_undo_a_newer_renewal(inbox, users, monkeypatch):
    cache = cache_of(inbox)

    def read_and_be_overtaken():
        monkeypatch.undo()
        changes = cache._read_changes()
        inbox.subscribe(users[0].receive)
        cache.renew()
        return changes

    monkeypatch.setattr(cache, "_read_changes", read_and_be_overtaken)
    cache.renew()
    assert len(cache.by_key) == 1
