"""Mutants of the commit watchdog, of owned arguments and of the detection of stale journals."""

from tests.mutants.fault import Fault

_BLOCKED = "tests/cluster/test_blocked_later_calls.py -k "
_OWNED = "tests/multinode/test_owned_arguments.py -k "
_SNAPSHOTS = "tests/sim/test_disk_snapshots.py -k "

JOURNAL_SAFETY = (
    Fault(
        "group commit: the watchdog never commits for a single actor",
        "actors/recovery/commit_watchdog.py",
        "if is_overdue:",
        "if False:",
        _BLOCKED + "single-Orders-compute",
    ),
    Fault(
        "group commit: a turn keeps the rows from the watchdog",
        "actors/keyed/turn_runner.py",
        "_now()\n        self._watchdog.lend()",
        "_now()",
        _BLOCKED + "keys-Orders-compute",
    ),
    Fault(
        "group commit: a replaced snapshot loses the random generators",
        "actors/recovery/checkpointer.py",
        " or self._unwritten_rng",
        "",
        _BLOCKED + "single-Orders-compute",
    ),
    Fault(
        "group commit: the blocking analysis outlasts a call that may block",
        "actors/recovery/journaled_executor.py",
        "self._checkpointer.analysis.on_unchecked_call(call)",
        "pass",
        _BLOCKED + "share_a_pickle",
    ),
    Fault(
        "arguments: a record reaches the replica before its objects",
        "actors/recovery/reference_pins.py",
        "missing := needed - self._replicated",
        "missing := set()",
        _OWNED + "stream",
    ),
    Fault(
        "arguments: an interrupted call loses a nested object",
        "actors/recovery/call_log.py",
        "self.pins.pin_nested(self.running_arguments)",
        "pass",
        _OWNED + "node-state",
    ),
    Fault(
        "snapshots: a claim ignores the watermark",
        "brokers/journals/stale_copies.py",
        "calls < record.watermark",
        "False",
        _SNAPSHOTS + "only_copy",
    ),
    Fault(
        "snapshots: a claim ignores a longer copy",
        "brokers/journals/stale_copies.py",
        " or reply.calls > calls",
        "",
        _SNAPSHOTS + "current_copy_wins",
    ),
    Fault(
        "lost replies: a cancelled call counts as unanswered",
        "actors/methods/mailbox.py",
        "(is_replayed or call.is_answered)",
        "is_replayed",
        "tests/netns/test_partitions.py -k lost_its_reply",
    ),
    Fault(
        "lost replies: a shard ignores the duplicate of a cancelled call",
        "actors/keyed/shard_executor.py",
        "or self._is_answered_early(call)",
        "",
        "tests/netns/test_partitions.py -k lost_its_reply",
    ),
)
