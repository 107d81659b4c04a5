"""Tests when the reply log of a journaled actor may drop its replies."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from zray.actors.recovery.commits import Commits
from zray.actors.recovery.reply_log import ReplyLog
from zray.journal.cells import SENT


@pytest.mark.parametrize("is_replayed", [True, False])
def test_a_reply_that_waits_for_a_checkpoint_or_a_flush_is_not_trimmed(is_replayed):
    context, journal = Mock(has_sent_all=True), SimpleNamespace(cells=[0] * 128)
    context.outbound.reply_cache.running = context.runtime.session.outbox.messages = {}
    context.outbound.unsent, context.runtime.connection.transport.backlog_bytes = [], 0
    context.runtime.sender.forwarded = context.runtime.connection.rpc_stream.unsent = []
    commits = Commits(journal, 1, Mock())
    log = ReplyLog(context, commits, None, is_replayed=is_replayed)
    replies = [(b"caller", number, b"result", False) for number in range(100)]
    commits.add(replies)
    log.trim()
    assert (commits.unconfirmed, journal.cells[SENT]) == (replies, 0)
    commits.on_checkpoint()
    context.runtime.connection.rpc_stream.unsent = [b"a flush that another thread has begun"]
    log.trim()
    assert (commits.unconfirmed, journal.cells[SENT]) == (replies, 0)
    context.runtime.connection.rpc_stream.unsent = []
    log.trim()
    assert (commits.unconfirmed, journal.cells[SENT]) == (
        ([], 1) if is_replayed else (replies[-1:], 0)
    )


@pytest.mark.parametrize("is_replayed", [True, False])
def test_a_slow_caller_keeps_only_its_own_replies_in_the_log(is_replayed):
    context, journal = Mock(has_sent_all=False), SimpleNamespace(cells=[0] * 128)
    context.outbound.reply_cache.running = context.runtime.session.outbox.messages = {}
    context.outbound.unsent = []
    context.runtime.sender.forwarded = context.runtime.connection.rpc_stream.unsent = []
    context.runtime.connection.transport.backlogs.return_value = {b"slow": 1}
    commits = Commits(journal, 1, Mock())
    replies = [(b"other" if number else b"slow", number, b"", False) for number in range(100)]
    commits.add(replies)
    commits.on_checkpoint()
    ReplyLog(context, commits, None, is_replayed=is_replayed).trim()
    assert (commits.unconfirmed, journal.cells[SENT]) == ([replies[0], replies[-1]], 0)
