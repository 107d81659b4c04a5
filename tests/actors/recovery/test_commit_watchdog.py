"""Tests when the watchdog commits, and what its commit of a shard includes."""

from unittest.mock import MagicMock, Mock, patch

from zray.actors.keyed import shard_executor
from zray.actors.recovery import commit_watchdog


def test_the_watchdog_commits_only_after_a_period_without_a_finished_call():
    context, commits = MagicMock(), Mock(completed=1)
    commit_watchdog.CommitWatchdog(context, commits, Mock()).lend()
    on_alarm, _due_at = context.runtime.timers.set_alarm.call_args.args
    with patch.object(commit_watchdog, "Thread") as thread:
        commits.completed += 1
        on_alarm()
        assert not thread.called
        on_alarm()
        assert thread.called


def test_the_watchdog_trims_the_reply_log_of_a_shard_before_its_checkpoint():
    shard = Mock()
    with patch.object(shard_executor, "current_task"):
        shard_executor.ShardExecutor._commit_overdue(shard)
    assert [name for name, *_ in shard.parts.mock_calls] == ["replies.trim", "checkpointer.commit"]
