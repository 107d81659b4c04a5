"""Injects faults that it draws from a seed, and audits the accounts after each round of them."""

from __future__ import annotations

import contextlib
import json
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import zray
from tests.netns.bank.accounts import ACCOUNTS, NAMESPACE, account_class, open_account
from tests.netns.bank.cluster import LEASE_S, NODES, Cluster
from tests.netns.bank.oracle import Oracle
from tests.netns.bank.teller import ACTOR_ERRORS, NODE_ERRORS, RUSH_S
from tests.waiting import wait_until
from zray import errors

ROOT = Path(__file__).parents[3]
FAULTS = {
    "kill_workers": 4,
    "kill_node": 3,
    "kill_two_nodes": 1,
    "kill_all": 2,
    "short_partition": 1,
    "lease_partition": 2,
    "grace_partition": 2,
    "rolling_restart": 1,
    "full_stop": 1,
    "upgrade": 2,
    "failing_upgrade": 1,
    "interrupted_upgrade": 2,
}
"""The methods of Checker that inject a fault, and their weights."""
AWAY_ERRORS = (errors.ActorNotFoundError, errors.GcsError, *ACTOR_ERRORS, *NODE_ERRORS)


class TellerProcess:
    """A subprocess that runs teller.py, and its log."""

    def __init__(self, cluster: Cluster, node: int, name: str, rate: float) -> None:
        path = cluster.place.folder / f"teller-{name}.log"
        arguments = (cluster.directories[node], name, str(rate))
        with path.open("w") as out, path.with_suffix(".err").open("w") as err:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.netns.bank.teller", *arguments],
                cwd=ROOT,
                env=cluster.place.env,
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=err,
                bufsize=0,
            )
        self._path, self._offset = path, 0
        self.is_running = False

    def command(self, word: str) -> None:
        assert self._process.stdin is not None
        if self.is_running or word == "run":
            self._process.stdin.write(f"{word}\n".encode())
            self.is_running = True

    def read(self, oracle: Oracle) -> None:
        """Pass the new lines of the log to the oracle."""
        assert self._process.poll() is None, self._path.with_suffix(".err").read_text()
        with self._path.open("rb") as file:
            file.seek(self._offset)
            for line in file:
                if line.endswith(b"\n"):
                    self._offset += len(line)
                    oracle.add_log(*(row := json.loads(line)))
                    self.is_running = self.is_running and row != ["paused"]

    def explain(self) -> str:
        """Return the end of the teller's error output, with its stacks."""
        errors_path = self._path.with_suffix(".err")
        self._process.send_signal(signal.SIGUSR1)
        wait_until(lambda: " in <module>" in errors_path.read_text())
        return f"{errors_path.name}:\n{errors_path.read_text()[-4000:]}"

    def kill(self, oracle: Oracle | None) -> None:
        """Kill the teller, after which the oracle has its whole log."""
        self._process.kill()
        self._process.communicate()
        if oracle is not None:
            for line in self._path.read_bytes()[self._offset :].split(b"\n")[:-1]:
                oracle.add_log(*json.loads(line))


class Checker:
    """One run. Its methods raise AssertionError if zray breaks a guarantee.

    Args:
        rate: the transfers per second of all tellers together.
        bound_s: the time in which every account must answer again after the faults have ended.
    """

    def __init__(self, cluster: Cluster, seed: int, *, rate: float, bound_s: float) -> None:
        self.cluster, self.oracle = cluster, Oracle()
        self.faults = Counter[str]()
        self.longest_recovery_s = 0.0
        self._seed, self._rate, self._bound_s = seed, rate, bound_s
        self._rng = random.Random(seed)
        self._tellers: dict[int, TellerProcess] = {}
        self._teller_numbers, self._versions = count(), count(1)

    def open(self) -> None:
        """Start the nodes and the tellers, and create accounts from every node."""
        self.cluster.start(NODES[:1])
        self.cluster.start(NODES[1:])
        self.cluster.await_whole()
        for node in NODES:
            self._start_teller(node)
            with self._connected(node):
                for name in [*ACCOUNTS][node :: len(NODES)]:
                    open_account(name, self.cluster.place.folder)
        with self._connected(0):
            peers = {name: zray.get_actor(name) for name in ACCOUNTS}
            zray.get([each.connect.remote(peers) for each in peers.values()], timeout=self._bound_s)

    def close(self) -> None:
        for teller in self._tellers.values():
            teller.kill(None)
        self.cluster.close()
        with (self.cluster.place.folder / "ledgers.jsonl").open("w") as file:
            for ledger in self.oracle.ledgers.values():
                file.writelines(f"{json.dumps(entry)}\n" for entry in ledger)

    def summary(self) -> str:
        return (
            f"transfers: {dict(self.oracle.counts)}\nfaults: {dict(sorted(self.faults.items()))}\n"
            f"longest recovery: {self.longest_recovery_s:.1f} s"
        )

    def _start_teller(self, node: int) -> None:
        name = f"{self._seed}-{next(self._teller_numbers)}"
        self._tellers[node] = TellerProcess(self.cluster, node, name, self._rate / len(NODES))

    @contextlib.contextmanager
    def _connected(self, node: int) -> Iterator[None]:
        with zray.init(self.cluster.directories[node], namespace=NAMESPACE, log_to_driver=False):
            yield

    def _note(self, text: str) -> None:
        print(time.strftime("%X"), text, flush=True)
        with (self.cluster.place.folder / "faults.log").open("a") as file:
            print(time.strftime("%X"), text, file=file)

    # -- Rounds ----------------------------------------------------------------------------------

    def random_round(self) -> None:
        """Run one to three faults. A later one may hit the recovery from an earlier one."""
        rng = self._rng
        faults = rng.choices([*FAULTS], [*FAULTS.values()], k=rng.choice((1, 1, 2, 3)))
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
        node, deadline = self._rng.choice(NODES), time.monotonic() + self._bound_s

        def is_quiescent() -> bool:
            try:
                with self._connected(node):
                    self._read_until_complete(deadline)
            except (*AWAY_ERRORS, errors.GetTimeoutError) as error:
                problem = f"{type(error).__name__}: {error}"
                assert time.monotonic() < deadline, f"an account is unreachable: {problem}"
                return False
            return True

        wait_until(is_quiescent, 2 * self._bound_s, interval_s=0.1)

    def _read_until_complete(self, deadline: float) -> None:
        oracle, handles = self.oracle, {name: zray.get_actor(name) for name in ACCOUNTS}

        def is_settled() -> bool:
            lengths = [*map(len, oracle.ledgers.values())]
            for name, handle in handles.items():
                timeout_s = max(1.0, deadline - time.monotonic())
                oracle.add_statement(name, zray.get(handle.statement.remote(), timeout=timeout_s))
            is_unchanged = lengths == [*map(len, oracle.ledgers.values())]
            return (is_unchanged and not oracle.incomplete()) or time.monotonic() > deadline

        wait_until(is_settled, 2 * self._bound_s)
        oracle.audit()
        replies = [handles[name].archive.remote(len(oracle.ledgers[name])) for name in ACCOUNTS]
        zray.get(replies, timeout=self._bound_s)

    # -- Kills and restarts ----------------------------------------------------------------------

    def kill_workers(self) -> None:
        for name in self._rng.sample([*ACCOUNTS], self._rng.choice((1, 2, 3, len(ACCOUNTS)))):
            self._kill_worker(name)

    def _kill_worker(self, name: str) -> None:
        pid = (self.cluster.place.folder / f"{name}.pid").read_text()
        if pid and self.cluster.kill_worker(int(pid)):
            self._note(f"  killed the worker of {name}")
            self.faults["(workers killed)"] += 1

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

    def rolling_restart(self) -> None:
        for node in self._rng.sample(NODES, len(NODES)):
            is_drained = self._rng.random() < 0.5 and node != 0
            self._note(f"  {'drains' if is_drained else 'stops'} {node}")
            self._rush()
            if is_drained:  # A drain waits for the node's drivers.
                was_running = self._tellers[node].is_running
                self._tellers.pop(node).kill(self.oracle)
                self.cluster.drain(node)
                self._start_teller(node)
                self._tellers[node].command("run" if was_running else "pause")
            else:
                self.cluster.stop(node)
            self.cluster.start([node])
            self.cluster.await_whole()

    def full_stop(self) -> None:
        nodes = self._rng.sample(NODES, len(NODES))
        self._note(f"  stops {nodes}")
        for node in nodes:
            self.cluster.stop(node)
        self.cluster.start(nodes)

    # -- Partitions ------------------------------------------------------------------------------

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
        machines = self.cluster.machines
        for source, target in links:
            machines[source].drop_towards(machines[target])
        time.sleep(seconds)
        for source, target in links:
            machines[source].restore_towards(machines[target])

    # -- Upgrades --------------------------------------------------------------------------------

    def upgrade(self) -> None:
        for name in self._rng.sample([*ACCOUNTS], 2):
            self._upgrade(name)

    def failing_upgrade(self) -> None:
        self._upgrade(self._rng.choice([*ACCOUNTS]), is_broken=True)

    def interrupted_upgrade(self) -> None:
        name = self._rng.choice([*ACCOUNTS])
        fault = self._rng.choice((partial(self._kill_worker, name), self.kill_node, self.kill_all))
        self._upgrade(name, meanwhile=fault)

    def _upgrade(
        self, name: str, *, is_broken: bool = False, meanwhile: Callable[[], None] = lambda: None
    ) -> None:
        version, node = next(self._versions), self._rng.choice(NODES)
        cls, outcome = account_class(version, is_broken=is_broken), Future[str]()

        def run(handle: Any) -> None:
            try:
                zray.upgrade(handle, cls)
                outcome.set_result("done")
            except errors.UpgradeError as error:
                outcome.set_result("refused" if is_broken else f"wrongly refused: {error}")
            except AWAY_ERRORS:
                outcome.set_result("unknown")
            except Exception as error:
                outcome.set_exception(error)

        with contextlib.ExitStack() as session:
            reach = partial(self._reach, session, node, name)
            (handle,) = wait_until(reach, self._bound_s, what=f"account {name}", interval_s=0.1)
            timer = threading.Timer(self._rng.uniform(0, 0.03), run, [handle])
            timer.daemon = True
            timer.start()
            meanwhile()
            wait_until(outcome.done, self._bound_s, what=f"the upgrade of {name}")
        result = outcome.result()
        self._note(f"  upgrade of {name} to version {version} through {node}: {result}")
        assert result in ("unknown", "refused" if is_broken else "done"), result
        self.faults[f"(upgrades {result})"] += 1
        if result == "done":
            self.oracle.versions[name] = {version}
        elif not is_broken:
            self.oracle.versions[name].add(version)

    def _reach(self, session: contextlib.ExitStack, node: int, name: str) -> list[Any]:
        """Connect, and return a list with an account's handle, or [] if the account is away."""
        session.close()
        with contextlib.suppress(*AWAY_ERRORS):
            session.enter_context(self._connected(node))
            return [zray.get_actor(name)]
        return []
