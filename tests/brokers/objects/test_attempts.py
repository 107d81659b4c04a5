"""Every reader gets the attempt that the owner has accepted, in any order of the messages.

The directories of three nodes are real. The test plays the links, the workers and the owner.
"""

import random
from collections import defaultdict, deque

import pytest

from zray.brokers.objects import types
from zray.brokers.objects.directory import ObjectDirectory
from zray.protocol import outcome
from zray.protocol.attempts import attempt_id
from zray.protocol.ids import node_id, node_of, object_id, process_id

NODES = HOME, FAR, THIRD = [node_id(name) for name in (b"home", b"far!", b"more")]
OWNER = process_id(HOME, b"\x81drv")
RESULT = object_id(OWNER, 1)
INLINE = b"\x80small"


class Nodes:
    def __init__(self):
        self.at = {node: ObjectDirectory(node) for node in NODES}
        for node, directory in self.at.items():
            directory.all_copies_lost_outcome = outcome.error(b"lost")
            directory.owner_died_outcome = outcome.error(b"owner died")
            for other in set(NODES) - {node}:
                directory.node_joined(other)
        self.at[HOME].process_joined(OWNER)
        self.links = defaultdict(deque)
        self.pulls = []
        self.memory = {}
        """The attempt whose bytes are at each offset. No offset is used twice."""
        self.seen = {}

    def store(self, node):
        """Run an attempt in a new worker, and return its id."""
        offset = len(self.memory)
        worker = process_id(node, b"w%03d" % offset)
        attempt = self.memory[offset] = attempt_id(worker, 0, 1 + offset)
        self.at[node].process_joined(worker)
        self.at[node].register(worker, RESULT, offset, 100, [], OWNER, attempt)
        return attempt

    def read(self, node):
        reader = process_id(node, b"r%03d" % len(self.seen))
        self.seen[reader] = None
        self.at[node].process_joined(reader)
        ((_id, result),) = self.at[node].add_refs_and_locate(reader, [RESULT], for_task=True)
        if result == outcome.REMOTE_OUTCOME:
            self.at[node].locate(reader, [RESULT])
        else:
            self._tell(reader, result)

    def _tell(self, reader, result):
        is_stored = result[0] == outcome.STORED
        self.seen[reader] = self.memory[outcome.stored_location(result)[0]] if is_stored else result

    def perform(self):
        for node, directory in self.at.items():
            commands, directory.commands = directory.commands, []
            for command in commands:
                if isinstance(command, types.Locate):
                    self._tell(command.process, command.outcome)
                elif isinstance(command, types.Pull):
                    self.pulls.append((node, command))
                elif isinstance(command, types.CancelPull):
                    self.pulls = [each for each in self.pulls if each[0] != node]
                elif isinstance(command, types.FreeExtent):
                    self.memory[command.offset] = "freed"
                elif not isinstance(command, types.NotifyOrphaned):
                    self.links[node, getattr(command, "node", HOME)].append(command)
            directory.check()

    def deliver(self, sender, receiver):
        directory = self.at[receiver]
        match self.links[sender, receiver].popleft():
            case types.StoredHere(_, nbytes, holder, _, attempt, is_contested):
                fields = (RESULT, nbytes, holder, (), attempt)
                directory.on_stored_at(sender, *fields, is_contested=is_contested)
            case types.AnnounceAttempt(attempt=attempt):
                directory.attempts.on_announced(RESULT, attempt)
            case types.AddRemoteRef():
                directory.add_refs(sender, [RESULT])
            case types.LocateRemote(purpose=purpose):
                directory.locate(sender, [RESULT], purpose)
            case types.LocateReply(_, _, result, nbytes, sources, attempt):
                directory.on_locate_reply(RESULT, result, nbytes, [*sources], attempt)
            case other:
                raise AssertionError(other)

    def _finish(self, pull):
        node, command = pull
        self.pulls.remove(pull)
        offset, source = len(self.memory), self.at[command.sources[0]].entries[RESULT]
        self.memory[offset] = self.memory[source.offset]
        self.at[node].pulled(RESULT, offset, 100)

    def steps(self):
        """Return what may happen next. A pull takes another connection than the messages."""
        self.perform()
        steps = [lambda ends=ends: self.deliver(*ends) for ends in self.links if self.links[ends]]
        for pull in self.pulls:
            if not self.at[pull[1].sources[0]].entries[RESULT].is_contested:
                steps.append(lambda pull=pull: self._finish(pull))
        return steps

    def settle(self):
        while steps := self.steps():
            steps[0]()


def play(seed):
    rng, nodes = random.Random(seed), Nodes()
    home, is_shared_early = nodes.at[HOME], rng.random() < 0.5
    attempts, accepted = [], None
    if is_shared_early:
        home.share(OWNER, RESULT, None, [], first=True)
    plan = ["store"] * rng.randint(1, 3) + ["read"] * 4 + ["accept"] + ["step"] * 12
    rng.shuffle(plan)
    for action in plan:
        steps = nodes.steps()
        if action == "store":
            attempts.append(nodes.store(rng.choice(NODES)))
        elif action == "read" and (accepted or is_shared_early):
            nodes.read(rng.choice(NODES))
        elif action == "accept":
            accepted = rng.choice([*attempts, INLINE])
            if accepted == INLINE:
                home.share(OWNER, RESULT, INLINE, [], first=not is_shared_early)
                continue
            while nodes.links[link := (node_of(accepted), HOME)]:  # A result follows STORED_AT.
                nodes.deliver(*link)
            home.attempts.on_accept(RESULT, accepted, is_shared=rng.random() < 0.5)
        elif steps:
            rng.choice(steps)()
    for node in NODES:
        nodes.read(node)
    while steps := nodes.steps():
        rng.choice(steps)()
    assert set(nodes.seen.values()) == {accepted}, f"seed {seed}"


@pytest.mark.slow
def test_all_readers_get_the_accepted_attempt():
    for seed in range(1500):
        play(seed)


@pytest.mark.parametrize("node", [HOME, FAR])
def test_borrowers_get_the_latest_attempt_once_the_owner_has_died(node):
    nodes = Nodes()
    nodes.at[HOME].share(OWNER, RESULT, None, [], first=True)
    _first, latest = nodes.store(node), nodes.store(node)
    nodes.read(THIRD)
    nodes.settle()
    assert [*nodes.seen.values()] == [None]
    nodes.at[HOME].process_died(OWNER)
    nodes.settle()
    assert [*nodes.seen.values()] == [latest]


def test_a_task_reads_a_shared_result_on_its_node_without_a_round_trip():
    nodes = Nodes()
    attempt = nodes.store(FAR)
    nodes.settle()
    nodes.at[HOME].attempts.on_accept(RESULT, attempt, is_shared=True)
    nodes.settle()
    nodes.read(FAR)
    assert [*nodes.seen.values()] == [attempt]
    assert not nodes.steps()
