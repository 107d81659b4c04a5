"""Injects faults into a cluster of separate hosts, with clients on every side of each fault."""

import contextlib
import json
import random
import shutil
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import count
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from tests import link_modes
from tests.netns.failed_runs import keeping_logs
from tests.netns.hosts import PORT, Host, Hosts, LinkCounts, Program
from tests.netns.nemesis import client
from tests.netns.nemesis.model import Event, Model, read_history
from tests.netns.network import LAN
from tests.waiting import wait_until

HARMLESS = ("resets", "link_resets", "saturation", "brief_partition")
"""The faults that may end no node or actor, and fail no operation."""
FAULTS = (*HARMLESS, "one_way_partition", "partial_partition", "long_partition", "reboot")
"""The methods of Nemesis that inject a fault."""
SATURATED_MBIT = 20


@dataclass(frozen=True)
class Settings:
    """The cluster of a run. ``bound_s`` is the time that a recovery may take."""

    seed: int = 1
    nodes: int = 4
    voters: int = 3
    """Fewer than the nodes, because only a node without a GCS process can lose sight of the GCS."""
    lease_s: float = 4.0
    grace_s: float = 1.0
    bound_s: float = 60.0
    overtime_s: float = 12.0
    """Half of the partial partitions last this much longer, so that a link times out."""
    direct_links: str = "first"
    """A mode of tests/link_modes.py."""


class _Client(NamedTuple):
    host: Host
    program: Program
    history: Path


class Nemesis:
    """One run. Its methods raise AssertionError if zray breaks a guarantee.

    The seed fixes the faults and the clients' choices, but not how they interleave.
    """

    def __init__(self, hosts: Hosts, settings: Settings) -> None:
        self.model, self.faults = Model(), Counter[str]()
        self.links = LinkCounts()
        self.longest_recovery_s = 0.0
        self._settings, self._rng = settings, random.Random(settings.seed)
        self._log = hosts.folder / "faults.log"
        self._hosts = [hosts.add(f"host{number + 1}") for number in range(settings.nodes)]
        self._clients: list[_Client] = []
        self._killed: list[_Client] = []
        self._round, self._client_numbers = 0, count()
        for host in self._hosts:
            shutil.copy(client.__file__, host.path("client.py"))

    def _note(self, text: str) -> None:
        line = f"{time.strftime('%X')} {client.shared_clock():.2f} round {self._round}: {text}"
        print(line, flush=True)
        with self._log.open("a") as file:
            print(line, file=file)

    def summary(self) -> str:
        return (
            f"operations: {dict(sorted(self.model.outcomes.items()))}\n"
            f"faults: {dict(sorted(self.faults.items()))}\n"
            f"{self.links}\n"
            f"longest recovery: {self.longest_recovery_s:.1f} s"
        )

    # -- nodes and clients -----------------------------------------------------------------------

    def start(self) -> None:
        """Start the cluster."""
        head, *others = self._hosts
        self._spawn_node(head).wait()
        for host in others:
            host.install_key(head)
        for program in [self._spawn_node(host) for host in others]:
            program.wait()

    def _spawn_node(self, host: Host) -> Program:
        settings, head = self._settings, self._hosts[0]
        if host is head:
            leases = ("--lease-s", str(settings.lease_s), "--grace-s", str(settings.grace_s))
            return host.spawn_node("--head", "--host", host.address, *leases)
        voter = ["--voter"] * (host in self._hosts[: settings.voters])
        return host.spawn_node("--join", f"{head.address}:{PORT}", *voter)

    def _start_clients(self, hosts: Iterable[Host], mode: str = "work", target: str = "") -> None:
        """Each round has a new key, because unanswered writes make the check of a key slow."""
        oldest = 0 if mode == "audit" else self._round - 1
        keys = [f"key{number}" for number in range(oldest, self._round + 1)]
        keys = sorted({*keys[:2], *keys[-3:]})
        targets = [target] if target else [host.name for host in self._hosts]
        for host in hosts:
            name = f"s{self._settings.seed}r{self._round}c{next(self._client_numbers)}-{host.name}"
            plan = json.dumps(client.Plan(name, mode, targets, keys))
            program = host.spawn("python", "client.py", plan)
            self._clients.append(_Client(host, program, host.path(f"{name}.jsonl")))
        for each in self._clients:
            each.program.expect("started", self._settings.bound_s)

    def _finish_clients(self, deadline: float) -> list[Event]:
        """Stop the clients, and check their histories."""
        for each in self._clients:
            with contextlib.suppress(BrokenPipeError):
                each.program.send()
        for each in self._clients:
            try:
                each.program.wait(max(5.0, deadline - time.monotonic()))
            except AssertionError as error:
                events = read_history(each.history)
                pending = [event for event in events if event.end == inf and not event.error]
                error.add_note(f"{each.history.stem} was waiting for {pending}")
                raise
        ended, self._clients, self._killed = self._clients + self._killed, [], []
        events = [event for each in ended for event in read_history(each.history)]
        self.model.check(events)
        return events

    def note_status(self) -> None:
        """Log what each node knows, as evidence of a failure."""
        script = "for each in status 'list actors' gcs; do timeout 8 zray-node $each || :; done"
        programs = {host.name: host.spawn(script) for host in self._hosts if host.is_on}
        for name, program in programs.items():
            self._log.with_name(f"status-{name}.log").write_text(program.wait(check=False))

    # -- rounds ----------------------------------------------------------------------------------

    def random_round(self) -> None:
        """Run one or two faults. The second hits the recovery from the first."""
        self.round(*self._rng.sample(FAULTS, self._rng.choice((1, 1, 2))))

    def round(self, *faults: str) -> None:
        """Inject faults under load, and then require that everything works again."""
        self._round, self._client_numbers = self._round + 1, count()
        before = self._identities()
        self._start_clients(self._hosts)
        wait_until(self._are_clients_working, self._settings.bound_s)
        self.links.sample(self._hosts[0])
        for fault in faults:
            self._note(fault)
            getattr(self, fault)()
            self.faults[fault] += 1
        healed_at = time.monotonic()
        self._note("healed")
        deadline = healed_at + self._settings.bound_s
        events = self._finish_clients(deadline)
        while failed := _failures(audit := self._audit(deadline)):
            assert time.monotonic() < deadline, f"the cluster has not recovered: {failed}"
            events += audit
        if set(faults) <= set(HARMLESS):
            assert not _failures(events), f"{faults} failed these: {_failures(events)}"
            after = self._identities()
            assert before.items() <= after.items(), f"{faults} replaced {before} with {after}"
        recovery_s = time.monotonic() - healed_at
        self.longest_recovery_s = max(self.longest_recovery_s, recovery_s)
        self.links.sample(self._hosts[0])
        assert bool(self.links.opened) == (self._settings.direct_links != "off"), str(self.links)
        self._note(f"checked {len(events)} operations after {recovery_s:.1f} s")

    def _are_clients_working(self) -> bool:
        return all(
            each.program.returncode is not None
            or any(one.kind == "append" and one.end < inf for one in read_history(each.history))
            for each in self._clients
        )

    def _audit(self, deadline: float) -> list[Event]:
        self._start_clients(self._hosts, "audit")
        return self._finish_clients(deadline)

    def _identities(self) -> dict[str, object]:
        """Return the ids of the nodes, and the number of actors that each name has had."""
        lives = self.model.lives
        actors = {f"actor {name}": len(lives[name]) for name in lives.keys() - {client.CONTESTED}}
        return {host.name: host.node_id() for host in self._hosts} | actors

    def _hold(self, duration_s: float) -> None:
        """Keep a fault for a time, and start new clients on all hosts at a random point of it."""
        ends_at = time.monotonic() + duration_s
        time.sleep(self._rng.uniform(0, 0.6 * duration_s))
        self._start_clients(host for host in self._hosts if host.is_on)
        time.sleep(max(0.3, ends_at - time.monotonic()))

    def _around_a_lease_s(self) -> float:
        return self._rng.uniform(0.5, 1.5) * self._settings.lease_s

    # -- faults ----------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _dropping(self, routes: list[tuple[Host, Host]]) -> Iterator[None]:
        self._note("dropping " + " ".join(f"{a.name}>{b.name}" for a, b in routes))
        for source, destination in routes:
            source.drop_towards(destination)
        yield
        for source, destination in routes:
            source.restore_towards(destination)

    def _routes_from_a_minority(self) -> list[tuple[Host, Host]]:
        side = self._rng.sample(self._hosts, self._rng.randint(1, len(self._hosts) // 2))
        return [(a, b) for a in side for b in self._hosts if b not in side]

    def brief_partition(self) -> None:
        """Cut a host off for as long as the manual says that the lease covers."""
        host = self._rng.choice(self._hosts)
        outage_s = self._rng.uniform(0.5, 1) * (self._settings.lease_s - 2) / 2
        self._note(f"{host.name} for {outage_s:.1f} s")
        # The host heals itself, so that slow starts of clients do not prolong the outage.
        outage = host.spawn(f"""tc qdisc replace dev eth0 root pfifo limit 0; echo cut
            sleep {outage_s}; tc qdisc del dev eth0 root""")
        outage.expect("cut")
        self._start_clients(self._hosts)
        outage.wait()

    def one_way_partition(self) -> None:
        routes = self._routes_from_a_minority()
        with self._dropping(self._rng.choice((routes, _reversed(routes)))):
            self._hold(self._around_a_lease_s())

    def partial_partition(self) -> None:
        """Separate two hosts that both reach the others, at times until their link times out."""
        one, other = self._rng.sample(self._hosts, 2)
        with self._dropping([(one, other), (other, one)]):
            self._hold(self._around_a_lease_s() + self._rng.choice((0, self._settings.overtime_s)))

    def long_partition(self) -> None:
        """Start clients after a node has used up its grace period and restarted."""
        routes = self._routes_from_a_minority()
        with self._dropping(routes + _reversed(routes)):
            before = [host.node_id() for host in self._hosts]
            # A node that had not rejoined after an earlier fault has no lease, and stays as it is.
            limit = time.monotonic() + self._settings.lease_s + self._settings.grace_s + 5

            def has_restarted() -> bool:
                is_new = any(host.node_id() not in ("", *before) for host in self._hosts)
                return is_new or time.monotonic() > limit

            wait_until(has_restarted, inf)
            self._hold(self._rng.uniform(1, 3))

    def resets(self) -> None:
        for number in range(8):
            one, other = self._rng.sample(self._hosts, 2)
            one.reset_connections(self._rng.choice((other, None)))
            if number == 2:
                self._start_clients(self._hosts)
            time.sleep(self._rng.uniform(0, 0.4))

    def link_resets(self) -> None:
        """Reset only the direct links, so that their messages go on through the relay."""
        for _ in range(8):
            self.links.resets += self._rng.choice(self._hosts).reset_direct_links()
            time.sleep(self._rng.uniform(0, 0.4))

    def saturation(self) -> None:
        """Fill a slow link with calls in both directions, for longer than a lease."""
        slow, other = self._rng.sample(self._hosts, 2)
        self._note(f"{slow.name} is slow, and exchanges calls with {other.name}")
        slow.shape(mbit=SATURATED_MBIT)
        self._start_clients([slow], "flood", other.name)
        self._start_clients([other], "flood", slow.name)
        floods = self._clients[-2:]
        self._hold(self._settings.lease_s + 1)
        for flood in floods:
            with contextlib.suppress(BrokenPipeError):
                flood.program.send()
        slow.shape()

    def reboot(self) -> None:
        """Cut the power of one host or of all. One that is no voter may get another address."""
        rng = self._rng
        victims = self._hosts if rng.random() < 0.2 else [rng.choice(self._hosts)]
        self._note("powering off " + " ".join(host.name for host in victims))
        for host in victims:
            host.power_off()
        self._killed += [each for each in self._clients if each.host in victims]
        self._clients = [each for each in self._clients if each.host not in victims]
        self._hold(rng.choice((0.5, self._around_a_lease_s())))
        for host in victims:
            moves = host in self._hosts[self._settings.voters :] and rng.random() < 0.5
            host.power_on(f"{LAN}.{10 * rng.randrange(20) + host.number}" if moves else "")
        for host, program in [(host, self._spawn_node(host)) for host in victims]:
            self._await_node(host, program)
        self._start_clients(victims)

    def _await_node(self, host: Host, program: Program) -> None:
        """Repeat a start as a supervisor would, because the cluster may not be reachable yet."""
        deadline = time.monotonic() + self._settings.bound_s
        while True:
            output = program.wait(check=time.monotonic() > deadline)
            if not program.returncode:
                return
            self._note(f"the node of {host.name} has not started: {output}")
            program = self._spawn_node(host)


def _reversed(routes: list[tuple[Host, Host]]) -> list[tuple[Host, Host]]:
    return [(destination, source) for source, destination in routes]


def _failures(events: list[Event]) -> list[Event]:
    return [each for each in events if each.error and each.subject != client.CONTESTED]


@contextlib.contextmanager
def running(settings: Settings) -> Iterator[Nemesis]:
    """Provide a started cluster, and keep its history and logs if the block fails."""
    with (
        link_modes.applied(settings.direct_links),
        TemporaryDirectory(prefix="zrn") as folder,
        keeping_logs(Path(folder), f"nemesis-seed{settings.seed}"),
        contextlib.closing(Hosts(Path(folder))) as hosts,
    ):
        nemesis = Nemesis(hosts, settings)
        try:
            nemesis.start()
            yield nemesis
        except AssertionError:
            nemesis.note_status()
            raise
        finally:
            print(f"{settings}\n{nemesis.summary()}", flush=True)
