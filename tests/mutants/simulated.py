"""Mutants of keyed actors and of the peer links, which the simulation's sweeps must catch."""

from tests.mutants.fault import Fault

_BANK = "tests/sim/test_shards.py::test_the_money_of_a_bank_of_keys_adds_up"
_TRAFFIC = "tests/sim/test_traffic.py::test_full_links_lose_and_reorder_nothing"
_PAUSED = "tests/sim/test_traffic.py -k paused_for_a_full_link"

SIMULATED = (
    Fault(
        "simulated shards: replies leave before their commit",
        "actors/keyed/turn_runner.py",
        "            self._commits.add_turn(replies)\n",
        "            self._commits.add()\n            self._commits.send(replies)\n"
        "            self._context.runtime.sender.flush()\n",
        _BANK,
    ),
    Fault(
        "simulated shards: a commit omits its replies, so a lost one is never sent again",
        "actors/recovery/commits.py",
        "        self.unconfirmed += replies\n        self._withhold(replies)\n",
        "        self._withhold(replies)\n",
        _BANK,
    ),
    Fault(
        "simulated shards: a checkpoint counts a waiting call as finished",
        "actors/keyed/shard_store.py",
        "self.executor.open_calls.record_holes()",
        "pass",
        _BANK,
    ),
    Fault(
        "simulated shards: an undone turn sends its calls",
        "actors/keyed/turn_runner.py",
        'self._hooks.cancel_held(effects, [*effects.held], "its sender was undone")',
        "pass",
        _BANK,
    ),
    Fault(
        "simulated shards: a committed one-way call is forgotten in a crash",
        "actors/keyed/turn_runner.py",
        "            self._parts.outgoing.on_sent(target, number)\n",
        "            pass\n",
        _BANK,
    ),
    Fault(
        "simulated shards: a timer that has fired stays stored",
        "actors/keyed/timers.py",
        "                self._write(key, timer.id, None)\n",
        "",
        _BANK,
    ),
    Fault(
        "simulated shards: a repeated turn draws other random numbers",
        "actors/keyed/key_random.py",
        "attempts.first_of(_AT_CALL if is_loaded else _AT_LOAD)",
        "None",
        _BANK,
    ),
    Fault(
        "simulated shards: the database keeps deleted rows",
        "actors/keyed/database.py",
        "transaction.delete(key)",
        "pass",
        _BANK,
    ),
    Fault(
        "simulated links: a retransmitted message is delivered again",
        "zray/protocol/link_streams.py",
        "            return is_next, None\n",
        "            return True, None\n",
        _TRAFFIC,
    ),
    Fault(
        "simulated links: a paused sender is never read again",
        "brokers/peers/relay.py",
        "                self._resume_reading(process)\n",
        "",
        "tests/sim/test_traffic.py -k tiny_links",
    ),
    Fault(
        "simulated links: a task overtakes the RPCs on a paused stream",
        "brokers/node.py",
        "        paused = self._paused() if received else {}\n",
        "        paused = {}\n",
        _PAUSED,
    ),
    Fault(
        "simulated links: a deferred RPC does not wait for a paused stream",
        "brokers/node.py",
        "self._paused() if self.deferred_calls.waiting else {}",
        "{}",
        _PAUSED,
    ),
    Fault(
        "simulated links: a release overtakes the RPCs on a paused stream",
        "brokers/node.py",
        "if releases and (unread := self._paused()):",
        "if releases and (unread := {}):",
        _PAUSED,
    ),
    Fault(
        "simulated links: a message overtakes the ADD_REF of its iteration",
        "brokers/cluster.py",
        "perform_objects(node) if node.objects.commands else None",
        "None",
        _TRAFFIC,
    ),
)
