"""Mutants of the renewal of subscriptions, and of the turns on a link."""

from __future__ import annotations

from tests.mutants.fault import Fault

_RENEWALS = "tests/whitebox/cluster/test_topic_renewals.py -k "

FAIRNESS = (
    Fault(
        "renewals: a reader behind the log gets only its rest",
        "brokers/gcs_client/topic_index.py",
        "if topic is None or after < topic.compacted:",
        "if topic is None:",
        "tests/property/test_topic_index.py",
    ),
    Fault(
        "renewals: a late reply replaces newer rows",
        "zray/topics/subscriptions.py",
        "if (changes.revision, valid_until) > (self._revision, self.valid_until):",
        "if True:",
        _RENEWALS + "late_reply",
    ),
    Fault(
        "renewals: each one checks the same subscribers",
        "zray/topics/subscriptions.py",
        "                self.by_key.move_to_end(each.key)\n",
        "",
        _RENEWALS + "ended_subscribers",
    ),
)
