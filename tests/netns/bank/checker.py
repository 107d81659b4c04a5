"""Injects faults that it draws from a seed, and audits the accounts after each round of them."""

import contextlib
import json
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from itertools import count
from typing import Any

import psutil

from tests import link_modes
from tests.knobs import shrunk, tiny_choice
from tests.netns.bank.accounts import (
    ACCOUNTS,
    GROUPS,
    PROVIDER_LOG,
    SINGLES,
    TARIFF,
    actor_of,
    pid_file,
)
from tests.netns.bank.clerk import Away
from tests.netns.bank.cluster import GUEST, LEASE_S, NODES, ClerkProcess, Cluster
from tests.netns.bank.oracle import Oracle
from tests.netns.bank.teller import CREDITS, DELETIONS, INTERRUPTIONS, RUSH_S
from tests.netns.hosts import HOME, Host, LinkCounts
from tests.waiting import wait_until

FAULTS = {
    "kill_workers": 4,
    "kill_node": 3,
    "kill_two_nodes": 1,
    "kill_all": 1,
    "reboot_host": 1,
    "power_cut": 3,
    "link_resets": 3,
    "short_partition": 1,
    "lease_partition": 2,
    "grace_partition": 2,
    "rolling_restart": 1,
    "full_stop": 1,
    "upgrade": 2,
    "failing_upgrade": 1,
    "interrupted_upgrade": 2,
    "edit": 2,
    "edit_and_power_cut": 1,
    "cycle": 1,
    "join": 2,
}
"""The methods of Checker that inject a fault, and their weights."""
INGREDIENTS = (
    *(*CREDITS, *INTERRUPTIONS, "killed_tasks", *DELETIONS),
    *(*FAULTS, "tiny_limits", "interleave_option"),
)
"""Odd seeds have tiny limits, and in multiples of 3 the plain keys have interleave=True."""
_ACTORS = (*GROUPS, *GROUPS, *SINGLES)
"""The choices for an upgrade."""
_DRAIN_TIMEOUTS_S = (0.005, 10.0)


class TellerProcess:
    """A program on a host that runs teller.py, and its log."""

    def __init__(self, host: Host, name: str, rate: float, ingredients: Collection[str]) -> None:
        log = f"{HOME}/teller-{name}.log"
        host.write(log, "")
        arguments = log, name, str(rate), *ingredients
        self._program = host.spawn("python", "-m", "tests.netns.bank.teller", *arguments)
        self._path, self._offset = host.path(log), 0
        self.is_running = False

    def command(self, word: str) -> None:
        if self.is_running or word == "run":
            self._program.send(word)
            self.is_running = True

    def read(self, oracle: Oracle) -> None:
        """Pass the new lines of the log to the oracle."""
        assert self._program.returncode is None, self._program.output
        self._read(oracle)

    def _read(self, oracle: Oracle) -> None:
        with self._path.open("rb") as file:
            file.seek(self._offset)
            for line in file:
                if line.endswith(b"\n"):
                    self._offset += len(line)
                    oracle.add_log(*(row := json.loads(line)))
                    self.is_running = self.is_running and row != ["paused"]

    def explain(self) -> str:
        """Return the end of the teller's output, with its stacks."""
        psutil.Process(self._program.process.pid).children()[0].send_signal(signal.SIGUSR1)
        wait_until(lambda: " in <module>" in self._program.output)
        return f"{self._path.name}:\n{self._program.output[-4000:]}"

    def kill(self, oracle: Oracle) -> None:
        """Kill the teller, after which the oracle has its whole log."""
        self._program.kill()
        self._read(oracle)


class Checker:
    """One run. Its methods raise AssertionError if zray breaks a guarantee.

    Args:
        rate: the transfers per second of all tellers together.
        bound_s: the time in which every account must answer again after the faults have ended.
    """

    def __init__(
        self,
        cluster: Cluster,
        seed: int,
        *,
        rate: float,
        bound_s: float,
        ingredients: Collection[str] = INGREDIENTS,
    ) -> None:
        self.cluster, self.oracle = cluster, Oracle()
        self.faults = Counter[str]()
        self.links = LinkCounts()
        self.longest_recovery_s = 0.0
        self.openings_s: list[float] = []
        """For each power cut of all hosts, the time from their boot until every key answered."""
        self._seed, self._rate, self._bound_s = seed, rate, bound_s
        self._ingredients = ingredients
        self._rng = random.Random(seed)
        self._tellers: dict[int, TellerProcess] = {}
        self._teller_numbers, self._versions = count(), count(1)
        self._tariff = 0
        self._latest_versions = dict.fromkeys(_ACTORS, 0)
        self._options: dict[str, dict[str, Any]] = {name: {} for name in GROUPS}
        if "interleave_option" in ingredients and seed % 3 == 0:
            self._options["plain_keys"]["interleave"] = True

    def open(self) -> None:
        """Start the nodes and the tellers, and create accounts from every node."""
        cluster = self.cluster
        cluster.write_module(TARIFF, "FEE = 0\n")
        is_tiny = "tiny_limits" in self._ingredients and self._seed % 2
        with shrunk(tiny_choice(self._seed) if is_tiny else {}):
            cluster.boot(NODES)
        cluster.start(NODES[:1])
        cluster.start(NODES[1:])
        cluster.await_whole()
        for node in NODES:
            self._start_teller(node)
            groups = {name: self._options[name] for name in GROUPS[node :: len(NODES)]}
            self._ask_once(node, "create", [*SINGLES][node :: len(NODES)], groups)
        self._ask_once(0, "introduce", self._bound_s)

    def close(self) -> None:
        self.cluster.close()
        with (self.cluster.folder / "ledgers.jsonl").open("w") as file:
            for ledger in self.oracle.ledgers.values():
                file.writelines(f"{json.dumps(entry)}\n" for entry in ledger)

    def summary(self) -> str:
        return (
            f"transfers: {dict(self.oracle.counts)}\nfaults: {dict(sorted(self.faults.items()))}\n"
            f"{self.links}\n"
            f"longest recovery: {self.longest_recovery_s:.1f} s\n"
            f"opening the keys after each power cut: {[round(s, 1) for s in self.openings_s]} s"
        )

    def _start_teller(self, node: int, *, is_running: bool = False) -> None:
        name, rate = f"{self._seed}-{next(self._teller_numbers)}", self._rate / len(NODES)
        self._tellers[node] = TellerProcess(self.cluster.hosts[node], name, rate, self._ingredients)
        if is_running:
            self._tellers[node].command("run")

    def _end_teller(self, node: int) -> bool:
        """Kill a teller, and return whether it was running."""
        teller = self._tellers.pop(node)
        teller.kill(self.oracle)
        return teller.is_running

    def _ask(self, clerk: ClerkProcess, function: str, *arguments: Any) -> Any:
        """Call a function of a clerk, and repeat it while a node or an account is away."""
        deadline = time.monotonic() + self._bound_s

        def attempt() -> list[Any]:
            result = clerk.call(function, *arguments, timeout_s=2 * self._bound_s)
            if isinstance(result, Away):
                assert time.monotonic() < deadline, f"an account is unreachable: {result.problem}"
                return []
            return [result]

        return wait_until(attempt, 2 * self._bound_s, interval_s=0.1)[0]

    def _ask_once(self, node: int, function: str, *arguments: Any) -> Any:
        """Call a function in a session of its own, because a drain waits for a node's drivers."""
        result = self._ask(self.cluster.clerks[node], function, *arguments)
        self.cluster.clerks[node].call("disconnect")
        return result

    def _note(self, text: str) -> None:
        print(time.strftime("%X"), text, flush=True)
        with (self.cluster.folder / "faults.log").open("a") as file:
            print(time.strftime("%X"), text, file=file)

    # -- Rounds ----------------------------------------------------------------------------------

    def random_round(self) -> None:
        """Run one to three faults. A later one may hit the recovery from an earlier one."""
        rng = self._rng
        weights = {name: each for name, each in FAULTS.items() if name in self._ingredients}
        number = rng.choice((1, 1, 2, 3))
        faults = rng.choices([*weights], [*weights.values()], k=number) if weights else []
        self.round(*faults, idle_s=rng.uniform(1, 12) if rng.random() < 0.15 else 0)

    def round(self, *faults: str, idle_s: float = 0) -> None:
        """Inject faults under load, or after an idle period and without load. Then audit."""
        self._run_tellers()
        self._await_transfers(self._rng.randint(10, 60))
        if idle_s:
            self._pause_tellers()
            self._note(f"idle for {idle_s:.1f} s")
            self.faults["idle_period"] += 1
            time.sleep(idle_s)
        for fault in faults:
            self.links.sample(self.cluster.hosts[0])
            self._note(fault)
            self._rush()
            getattr(self, fault)()
            self.faults[fault] += 1
            self.cluster.await_whole()
        healed_at = time.monotonic()
        if not idle_s:
            self._await_transfers(10)
        self._pause_tellers()
        self._audit()
        recovery_s = time.monotonic() - healed_at
        self.longest_recovery_s = max(self.longest_recovery_s, recovery_s)
        self.links.sample(self.cluster.hosts[0])
        if mode := link_modes.current():
            assert bool(self.links.opened) == (mode != "off"), str(self.links)
        self._note(f"audited after {recovery_s:.1f} s: {self.oracle.counts['booked']} transfers")

    def _read_logs(self) -> int:
        """Return the number of acknowledged transfers."""
        for teller in self._tellers.values():
            teller.read(self.oracle)
        return self.oracle.counts["acknowledged"]

    def _await_transfers(self, number: int) -> None:
        goal = self._read_logs() + number
        wait_until(lambda: self._read_logs() >= goal, self._bound_s, what="acknowledged transfers")

    def _rush(self) -> None:
        """Return at a random moment of a burst of transfers, unless the tellers are paused."""
        for teller in self._tellers.values():
            teller.command("rush")
        time.sleep(self._rng.uniform(0, 0.6 * RUSH_S))

    def _run_tellers(self) -> None:
        for teller in self._tellers.values():
            teller.command("run")

    def _pause_tellers(self) -> None:
        deadline = time.monotonic() + self._bound_s

        def are_paused() -> bool:
            self._read_logs()
            running = [teller for teller in self._tellers.values() if teller.is_running]
            assert not running or time.monotonic() < deadline, "\n".join(
                ["calls have no outcome", *(teller.explain() for teller in running)]
            )
            return not running

        for teller in self._tellers.values():
            teller.command("pause")
        wait_until(are_paused, 2 * self._bound_s)

    def _audit(self) -> None:
        """Read statements until no transfer is in flight, and have the oracle check them."""
        oracle, bound_s = self.oracle, self._bound_s
        clerk, deadline = self.cluster.clerks[self._rng.choice(NODES)], time.monotonic() + bound_s

        def is_settled() -> bool:
            lengths = [*map(len, oracle.ledgers.values())]
            for name, statement in self._ask(clerk, "read_statements", bound_s).items():
                oracle.add_statement(name, statement)
            is_unchanged = lengths == [*map(len, oracle.ledgers.values())]
            return (is_unchanged and not oracle.incomplete()) or time.monotonic() > deadline

        wait_until(is_settled, 2 * bound_s)
        oracle.audit()
        oracle.check_provider(self.cluster.read_lines(PROVIDER_LOG))
        oracle.check_keys(self._ask(clerk, "read_keys"))
        counts = {name: len(ledger) for name, ledger in oracle.ledgers.items()}
        self._ask(clerk, "archive", counts, bound_s)
        clerk.call("disconnect")

    def cycle(self) -> None:
        """Close a cycle of waits through two shards, and sometimes a single actor."""
        names = [f"{group}.ring" for group in self._rng.sample(GROUPS, len(GROUPS))]
        names += self._rng.choice(([], ["b"]))
        outcome = self._ask_once(self._rng.choice(NODES), "close_cycle", names, self._bound_s)
        assert outcome == "deadlock", f"the cycle of waits through {names} has {outcome}"

    # -- Kills and restarts ----------------------------------------------------------------------

    def kill_workers(self) -> None:
        self._kill_workers(self._rng.sample(ACCOUNTS, self._rng.choice((1, 2, 3, len(ACCOUNTS)))))

    def _kill_workers(self, names: Collection[str]) -> None:
        killed = self.cluster.kill_workers([*map(pid_file, names)])
        self._note(f"  killed {killed} workers, of {', '.join(names)}")
        self.faults["(workers killed)"] += killed

    def _kill_nodes(self, number: int) -> None:
        """Kill nodes at once or in turn, which can hit the failover from the first."""
        rng = self._rng
        nodes, gap_s = rng.sample(NODES, number), rng.choice((0, 0, rng.uniform(0, 1.5)))
        outage_s = rng.choice((0, rng.uniform(0, 2 * LEASE_S)))
        self._note(f"  kills {nodes}, {gap_s:.1f} s apart, for {outage_s:.1f} s")
        for group in [[node] for node in nodes] if gap_s else [nodes]:
            self.cluster.kill(group)
            time.sleep(gap_s)
        time.sleep(outage_s)
        self.cluster.start(nodes)

    def kill_node(self) -> None:
        self._kill_nodes(1)

    def kill_two_nodes(self) -> None:
        self._kill_nodes(2)

    def kill_all(self) -> None:
        self._kill_nodes(3)

    def _reboot(self, nodes: list[int]) -> None:
        """Cut the power of hosts, and boot them with new tellers but without their nodes."""
        self._note(f"  cuts the power of {nodes}")
        self.cluster.power_off(nodes)
        were_running = [self._end_teller(node) for node in nodes]
        self.cluster.boot(nodes)
        for node, was_running in zip(nodes, were_running, strict=True):
            self._start_teller(node, is_running=was_running)

    def reboot_host(self) -> None:
        nodes = [self._rng.choice(NODES)]
        self._reboot(nodes)
        self.cluster.start(nodes)

    def power_cut(self) -> None:
        """Reboot all hosts, and time how long a new program on each takes to open the keys."""
        nodes = self._rng.sample(NODES, len(NODES))
        self._reboot(nodes)
        groups = {name: (self._latest_versions[name], self._options[name]) for name in GROUPS}
        for name in GROUPS:  # A program that resumes a shard gives it its own class.
            self._allow_version(name, self._latest_versions[name])
        for clerk in self.cluster.clerks.values():
            clerk.begin("time_opening", groups)
        is_staggered = self._rng.random() < 0.5 and self.cluster.has_voters
        for group in (nodes[:2], nodes[2:]) if is_staggered else (nodes,):
            self.cluster.start(group)
        openings = [each.result(self._bound_s) for each in self.cluster.clerks.values()]
        for node, (seconds, problems) in zip(self.cluster.clerks, openings, strict=True):
            self._note(f"  n{node} has opened the keys after {seconds:.1f} s and {problems}")
        self.openings_s.append(max(each.seconds for each in openings))

    def rolling_restart(self) -> None:
        for node in self._rng.sample(NODES, len(NODES)):
            is_drained = self._rng.random() < 0.5 and node != 0
            self._note(f"  {'drains' if is_drained else 'stops'} {node}")
            self._rush()
            if is_drained:  # A drain waits for the node's drivers.
                was_running = self._end_teller(node)
                self.cluster.drain(node)
                self._start_teller(node, is_running=was_running)
            else:
                self.cluster.stop(node)
            self.cluster.start([node])
            self.cluster.await_whole()

    def join(self) -> None:
        """Add a fourth node, have it take over from another, and drain it."""
        self.cluster.start([GUEST])
        self._kill_nodes(1)
        self.cluster.await_whole(len(NODES) + 1)
        self._rush()
        self.cluster.drain(GUEST)

    def full_stop(self) -> None:
        nodes = self._rng.sample(NODES, len(NODES))
        self._note(f"  stops {nodes}")
        for node in nodes:
            self.cluster.stop(node)
        self.cluster.start(nodes)

    # -- Partitions ------------------------------------------------------------------------------

    def link_resets(self) -> None:
        """Reset the direct links of a host several times, each during a burst of transfers."""
        for _ in range(6):
            self.links.resets += self.cluster.hosts[self._rng.choice(NODES)].reset_direct_links()
            self._rush()

    def short_partition(self) -> None:
        self._partition(self._rng.uniform(0.2, 0.6 * LEASE_S))

    def lease_partition(self) -> None:
        self._partition(self._rng.uniform(0.8 * LEASE_S, 3 * LEASE_S))

    def grace_partition(self) -> None:
        self._partition(self.cluster.grace_s + self._rng.uniform(LEASE_S, 3 * LEASE_S))

    def _partition(self, seconds: float) -> None:
        one, two, three = self._rng.sample(NODES, len(NODES))
        isolated = [(one, two), (two, one), (one, three), (three, one)]
        links = self._rng.choice(
            [
                isolated,
                isolated,
                [*isolated, (two, three), (three, two)],
                isolated[:2],
                isolated[::2],
            ]
        )
        self._note(f"  drops {links} for {seconds:.1f} s")
        machines = self.cluster.hosts
        for source, target in links:
            machines[source].drop_towards(machines[target])
        time.sleep(seconds)
        for source, target in links:
            machines[source].restore_towards(machines[target])

    # -- Changes of code -------------------------------------------------------------------------

    def _raise_tariff(self) -> None:
        """Raise the fee in a module. Each worker loads the edited module when it next starts."""
        self._tariff += 1000
        self.oracle.fee_max += 1000
        self.cluster.write_module(TARIFF, f"FEE = {self._tariff}\n")

    def edit(self) -> None:
        self._raise_tariff()
        self._kill_workers(ACCOUNTS)

    def edit_and_power_cut(self) -> None:
        self._raise_tariff()
        self.power_cut()

    def upgrade(self) -> None:
        self._upgrade(self._rng.choice(GROUPS))
        self._upgrade(self._rng.choice([*SINGLES]))

    def failing_upgrade(self) -> None:
        self._upgrade(self._rng.choice(_ACTORS), is_broken=True)

    def interrupted_upgrade(self) -> None:
        account = self._rng.choice(ACCOUNTS)
        faults = partial(self._kill_workers, [account]), self.kill_node, self.kill_all
        self._upgrade(actor_of(account), meanwhile=self._rng.choice(faults))

    def _upgrade(
        self, actor: str, *, is_broken: bool = False, meanwhile: Callable[[], None] = lambda: None
    ) -> None:
        version, node = next(self._versions), self._rng.choice(NODES)
        drain_timeout_s = self._rng.choice(_DRAIN_TIMEOUTS_S)
        self.oracle.fee_max = self._tariff + version
        with contextlib.closing(ClerkProcess(self.cluster.hosts[node])) as clerk:
            self._ask(clerk, "look_up", actor)
            self._rush()
            clerk.begin("upgrade", actor, version, is_broken, drain_timeout_s)
            time.sleep(self._rng.uniform(0, 0.03))
            meanwhile()
            refusal = clerk.result(self._bound_s)
        result = "unknown" if isinstance(refusal, Away) else "refused" if refusal else "done"
        self._note(f"  upgrade of {actor} to version {version} through {node}: {result}")
        may_refuse = is_broken or drain_timeout_s == min(_DRAIN_TIMEOUTS_S)
        assert result != "refused" or may_refuse, f"wrongly refused: {refusal}"
        assert result != "done" or not is_broken, "a failing migration was accepted"
        self.faults[f"(upgrades {result})"] += 1
        if not is_broken:
            self._latest_versions[actor] = version
            self._allow_version(actor, version, is_certain=result == "done")

    def _allow_version(self, actor: str, version: int, *, is_certain: bool = False) -> None:
        for name, versions in self.oracle.versions.items():
            if actor_of(name) == actor:
                if is_certain:
                    versions.clear()
                versions.add(version)
