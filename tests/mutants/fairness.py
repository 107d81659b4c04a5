"""Mutants of the renewal of subscriptions, and of the turns on a link."""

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
    Fault(
        "turns: a sender overtakes the node's messages",
        "zray/protocol/link_queue.py",
        "if isinstance(flow, bytes) and own and",
        "if False and own and",
        "tests/property/test_link_turns.py -k follows",
    ),
    Fault(
        "turns: a kill overtakes the replies of its actor",
        "brokers/handlers/commands.py",
        "node.cluster.relays.fence(process)",
        "pass",
        "tests/sim/test_traffic.py -k notice_of_a_death",
    ),
    Fault(
        "turns: a death overtakes the replies of its process",
        "brokers/peers/relay.py",
        "        self._members.fence(process.process_id)\n\n    def send_now",
        "\n    def send_now",
        "tests/sim/test_traffic.py -k notice_of_a_death",
    ),
    Fault(
        "turns: an actor's exit overtakes its replies",
        "brokers/peers/relay.py",
        "messages.ActorExit, messages.ActorCrashed",
        "messages.ActorCrashed",
        "tests/brokers/peers/test_relay.py -k is_fenced",
    ),
    Fault(
        "turns: a window stays small after the path has got longer",
        "zray/protocol/link_streams.py",
        "if ahead_bytes <= 2 * _LEAST_WINDOW_BYTES or",
        "if not self._base_s or",
        "tests/property/test_link_turns.py -k window_fills",
    ),
)
