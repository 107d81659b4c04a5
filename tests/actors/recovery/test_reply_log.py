"""Tests when the reply log of a journaled actor may drop its replies."""

from pathlib import Path
from unittest.mock import Mock

from zray.actors.recovery.reply_log import ReplyLog
from zray.journal.journal import SENT, Journal


def test_a_reply_that_waits_for_a_checkpoint_is_not_trimmed(tmp_path: Path) -> None:
    context = Mock(has_sent_all=True)
    context.outbound.reply_cache.running = False
    journal = Journal(str(tmp_path / "actor.journal"), create=True)
    replies, reply = ReplyLog(context, journal, None), (b"caller", 1, b"result", False)
    replies.unconfirmed.append(reply)
    replies.withheld.append(reply)
    replies.trim(1)
    assert (replies.unconfirmed, journal.cells[SENT]) == ([reply], 0)
    replies.withheld.clear()
    replies.trim(1)
    assert (replies.unconfirmed, journal.cells[SENT]) == ([], 1)
