"""Faults in what follows when the home of actors and objects is lost, and another node takes over.

Never   has a fault whose place is gone: tests/house/test_mutants.py looks for each.
"""

from __future__ import annotations

from tests.mutants.fault import Fault

_COPIES = "tests/brokers/actor_manager/test_journal_replication.py::"
_HEIRS = "tests/brokers/actor_manager/test_spec_replication.py::"
_MEMBERS = "tests/brokers/peers/test_membership.py::"
_LOST_HOMES = (
    "tests/sim/test_nodes.py::test_actors_go_on_when_their_homes_are_lost_one_after_the_other"
)

HOMES = (
    Fault(
        "a successor does not wait until the last life has stopped",
        "brokers/actor_manager/manager.py",
        "            self.fenced.setdefault(home, []).append(actor.actor)\n",
        "            self._seek_place(actor)\n",
        _HEIRS + "test_the_successor_begins_the_next_life_when_the_last_has_stopped",
    ),
    Fault(
        "a home waits no longer than until it has promised a lease",
        "brokers/actor_manager/leases.py",
        "self.promised_until[host] = max(now + LEASE_S,",
        "self.promised_until[host] = max(now,",
        "tests/brokers/actor_manager/test_leases.py::"
        "test_a_home_waits_longer_than_its_host_may_run",
    ),
    Fault(
        "the books of a dead home are opened twice",
        "brokers/peers/membership.py",
        "if row.successor and self.successors.get(row.node) != row.successor:",
        "if row.successor:",
        _MEMBERS + "test_books_are_inherited_once_however_often_the_table_is_read",
    ),
    Fault(
        "a former incarnation is let in again",
        "brokers/peers/membership.py",
        "or incarnation > self.ended[node])",
        "or incarnation > 0)",
        _MEMBERS + "test_what_a_dead_incarnation_says_is_refused_and_a_new_one_is_heard",
    ),
    Fault(
        "a node that was declared dead goes on",
        "brokers/peers/membership.py",
        '                self._end("the GCS has declared it dead")\n',
        "                pass\n",
        _MEMBERS + "test_a_node_that_reads_of_its_own_death_ends",
    ),
    Fault(
        "a drained node goes on answering",
        "brokers/draining.py",
        '            loop.stop("drained")\n',
        "            pass\n",
        "tests/brokers/test_draining.py::test_a_node_with_nothing_to_lose_ends_at_once",
    ),
    Fault(
        "the copy of a dead node's lineage is not sealed",
        "brokers/lineage/replicas.py",
        "                    copy.sealed = True\n",
        "",
        "tests/multinode/test_lineage.py::"
        "test_the_copy_of_a_dead_node_is_sealed_and_one_is_made_elsewhere",
    ),
    Fault(
        "a successor is asked before it has the books",
        "brokers/peers/successors.py",
        "        if home in self._linked:\n"
        "            return home if self._said.get(first) == home else None\n",
        "        if home in self._linked:\n            return home\n",
        "tests/brokers/peers/test_successors.py::"
        "test_a_successor_is_asked_when_it_has_said_that_it_is_one",
    ),
    Fault(
        "an object is taken for lost before all have said what they have",
        "brokers/objects/ownership.py",
        "self._silent[home] = set(others)",
        "self._silent[home] = set()",
        "tests/brokers/objects/test_ownership.py::"
        "test_what_nobody_has_is_lost_when_all_have_spoken",
    ),
    Fault(
        "a successor is not told that an actor is over",
        "brokers/actor_manager/spec_replication.py",
        "            self.outbox.send(self.successor, ACTOR_OVER, identity)\n",
        "",
        _HEIRS + "test_what_is_over_is_not_taken_on",
    ),
    Fault(
        "what a home had said before it was out of reach still counts",
        "brokers/actor_manager/spec_replication.py",
        "        self.kept.pop(node, None)\n",
        "",
        _HEIRS + "test_a_home_that_is_there_again_tells_all_anew",
    ),
    Fault(
        "who asks between the actors of two dead homes hears that there are no more",
        "brokers/cluster.py",
        "            self.inherited_actors.inherit(home)\n",
        "            self.inherited_actors.inherit(home)\n"
        "            self.inherited_actors.open()\n",
        _LOST_HOMES + "[2008]",
    ),
    Fault(
        "a home that is there again counts its holders twice",
        "brokers/objects/ownership.py",
        "is_news = entry.held_at_home and not was_held",
        "is_news = entry.held_at_home",
        _LOST_HOMES + "[2340]",
    ),
    Fault(
        "an actor whose node dies after its worker is bound to that node",
        "brokers/actor_manager/manager.py",
        "soft = actor.survives_node and (where.soft or not where.node)",
        "soft = False",
        "tests/brokers/actor_manager/test_manager.py::"
        "test_who_survives_its_node_goes_elsewhere_when_that_dies_before_it_begins",
    ),
    Fault(
        "a part of a journal that is not taken is dropped in silence",
        "brokers/actor_manager/journal_replication.py",
        'self._refuse(host, actor, "it is not known there that the actor lives here")',
        "pass",
        _COPIES + "test_a_part_that_comes_before_word_of_its_actor_is_sent_again",
    ),
    Fault(
        "a part of a journal is acknowledged that a full disk has not taken",
        "brokers/actor_manager/journal_replication.py",
        "            self._refuse(host, actor, str(error))\n            return\n",
        "            pass\n",
        _COPIES + "test_a_part_without_room_is_sent_again",
    ),
    Fault(
        "a life begins with a journal of which a part is missing",
        "brokers/actor_manager/journal_replication.py",
        "        elif actor in self._lacking:\n            return  # One before it is missing.\n",
        "",
        _COPIES + "test_a_journal_for_the_next_life_is_whole_or_asked_for_again",
    ),
    Fault(
        "who waits for a lost object keeps out what makes it again",
        "brokers/scheduling/admission.py",
        "            was_lost and resources.fits_beside(amounts, self._held_by_waiting())\n",
        "            False\n",
        "tests/brokers/scheduling/test_admission.py::"
        "test_who_waits_for_an_object_makes_room_for_what_was_lost",
    ),
    Fault(
        "workers of a home that lives outlast the lease that it gave",
        "brokers/scheduling/orphans.py",
        "now >= left.lease_until and not self._is_dead(left.home)",
        "False",
        "tests/brokers/scheduling/test_orphans.py::"
        "test_those_of_a_home_that_lives_end_with_its_lease",
    ),
    Fault(
        "who speaks for a living node is heard",
        "brokers/peers/deferred_messages.py",
        "node == self._heard or not",
        "not",
        "tests/brokers/peers/test_deferred_messages.py::"
        "test_who_speaks_for_a_living_node_is_shut_out",
    ),
    Fault(
        "what follows an early word overtakes it",
        "brokers/peers/deferred_messages.py",
        "        if early is None:\n            return False\n",
        "        if early is None or early:\n            return False\n",
        "tests/brokers/peers/test_deferred_messages.py::"
        "test_a_successor_is_heard_when_its_office_is_known",
    ),
    Fault(
        "a reference leaves before the lineage behind it is copied",
        "brokers/peers/lineage_barrier.py",
        "while waiting and waiting[0][0] <= self._over:",
        "while waiting:",
        "tests/brokers/peers/test_lineage_barrier.py::"
        "test_it_leaves_when_the_round_behind_it_is_over",
    ),
    Fault(
        "a node leaves before it knows its successor",
        "brokers/objects/ownership_transfer.py",
        "        if successor is None:\n            return 0\n",
        "        if not successor:\n            return 0\n",
        "tests/brokers/objects/test_ownership_transfer.py::"
        "test_nothing_is_safe_before_the_successor_is_known",
    ),
)
