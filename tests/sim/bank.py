"""The sweep of shards: a bank of keys and single actors whose money must add up through any fault.

Each account lists its entries (bank_accounts.py). Every order has a unique name, and its reply is
the entries that it has made. The oracle (bank_oracle.py) uses only the orders, their outcomes and
the final statements. A run draws its orders, steps and faults from the selected INGREDIENTS.

The program uses only zray's public API, so it does not depend on how shards are built.
"""

import contextlib
import os
import random
from collections.abc import Callable, Collection, Iterable
from typing import Any

import zray
from tests.knobs import shrunk
from tests.sim import programs
from tests.sim.bank_accounts import (
    HOLD_S,
    Account,
    AsyncAccount,
    Ledger,
    RefusedError,
    prefix_of,
    topic,
    with_fee,
)
from tests.sim.bank_oracle import AWAITING, Oracle, Order, Outcome, check_quotes
from tests.sim.crash_points import SHARD_POINTS
from tests.sim.gcs import SimGcs
from tests.sim.member import NodesWorld
from tests.sim.real_process import RealWorker
from tests.sim.scenario import Cluster, simulate_script
from zray import errors

_METHODS = {
    "one_way": ("book_together", "send", "send", "send_and_wait"),
    "awaited": ("pay", "pay", "gamble", "charge"),
    "timers": ("schedule", "reconsider"),
    "retries": ("hesitate", "charge_twice"),
    "tasks": ("send_in_task",),
    "topics": ("publish",),
    "streams": ("withdraw",),
    "drains": ("drain", "drain_twice"),
    "changed_repeats": ("waver",),
    "reordered_repeats": ("split",),
    "held_references": ("overlap",),
    "steps": ("exchange", "exchange", "exchange"),
    "frames": ("waver_in_frame",),
}
"""The ingredients that are orders of a teller, with the methods that those call."""
_STEPS = (
    *("deletes", "deleted_subscribers", "deleted_tasks", "references", "queued_interruptions"),
    *("plain_waits", "cycles"),
)
"""The ingredients that are methods of BankRun. One of them runs in each round."""
INGREDIENTS = (
    *_METHODS,
    *_STEPS,
    *("cancel", "deadline", "kill", "killed_tasks", "client_retries", "joins"),
    *("crashes", "power_cuts", "resumes", "edits", "upgrades"),
    *("interleave_option", "tiny_limits", "full_dedup_table"),
)
"""After a power cut the cluster revives the accounts. After a resume, a new cluster finds them in a
directory. "edits" needs "resumes", and "killed_tasks" needs "tasks" and "kill"."""

VAULTS = {"state vault": "state", "replay vault": "replay"}
"""The single actors, with their recovery modes."""
DOOMED = "doomed"
"""The key that tellers kill. It receives no credits, because a kill would fail those too."""
_OF_KEYS = (
    "book_together",
    "hesitate",
    "charge_twice",
    "drain_twice",
    "waver",
    "waver_in_frame",
    "split",
)
_WITH_DELAY = (
    "send",
    "send_and_wait",
    "send_in_task",
    "charge",
    "charge_twice",
    "schedule",
    "exchange",
)
_CANCELLABLE = ("book", "send", "send_and_wait", "charge", "schedule", "publish")
_DELAYS_S = (0.001, 0.02, 0.2)
_CRASHES_MAX = 2
"""The crashes in one round. A third could fail a call that has been running in all of them."""
_HANG_S = 30.0
"""The time after which a call counts as hung."""
_STORAGES: tuple[dict[str, Any], ...] = (
    {},
    {"durable": True},
    {"survives": "node"},
    {"durable": True, "survives": "node"},
    {"durable": "data"},
)


def open_bank(cls: type = Account, shards: int = 2, **options: Any) -> zray.KeyedActors:
    """Create the shards, which undo and retry a call that raises RefusedError."""
    policy = zray.RestartPolicy(-1, window=None, backoff=0.001, on=(RefusedError,))
    options = {"restart_policy": policy, "max_task_retries": -1, **options}
    return zray.KeyedActors(cls, name="bank", shards=shards, **options)


def _get(refs: Any, what: object) -> Any:
    try:
        return zray.get(refs, timeout=_HANG_S)
    except errors.GetTimeoutError:
        raise AssertionError(f"a call hangs: {what}") from None


class Teller:
    """Sends orders without waiting for them, interrupts some, and collects their outcomes."""

    def __init__(self, accounts: dict[Any, Any], orders: list[Order], seed: float) -> None:
        self.accounts = accounts
        self.orders = orders
        self._rng = random.Random(seed)
        self._sent: list[tuple[Order, Any]] = []

    def work(self) -> dict[str, Outcome]:
        self.send()
        return self.collect()

    def send(self) -> None:
        for order in self.orders:
            ref = self._call(order)
            self._sent.append((order, ref))
            if order.interruption == "cancel":
                programs.sleep(order.interrupt_after_s)
                zray.cancel(ref)
            elif order.interruption == "kill" and order.interrupt_after_s:
                programs.sleep(order.interrupt_after_s)
                zray.kill(self.accounts[order.source])
            elif self._rng.random() < 0.3:
                programs.sleep(self._rng.choice(_DELAYS_S[:2]))

    def _call(self, order: Order) -> Any:
        method = getattr(self.accounts[order.source], order.method)
        if order.interruption in ("deadline", "client_retries"):
            method = method.options(timeout=order.interrupt_after_s)
        target = order.target if order.method == "publish" else self.accounts.get(order.target)
        rest = [each for each in (target, order.seconds) if each is not None]
        return method.remote(order.name, order.amount, *rest)

    def collect(self) -> dict[str, Outcome]:
        return {order.name: self._outcome(order, ref) for order, ref in self._sent}

    def collect_finished(self) -> dict[str, Outcome]:
        return {
            order.name: self._outcome(order, ref)
            for order, ref in self._sent
            if order.method != "withdraw" and zray.wait([ref], timeout=0)[0]
        }

    def _outcome(self, order: Order, ref: Any) -> Outcome:
        try:
            reply = _get(list(ref) if order.method == "withdraw" else ref, order)
        except errors.ZrayError as error:
            is_late = isinstance(error, errors.DeadlineExceededError)
            if is_late and order.interruption == "client_retries":
                order = order._replace(interrupt_after_s=3 * order.interrupt_after_s)
                return self._outcome(order, self._call(order))
            return error.with_traceback(None)
        return reply if isinstance(reply, list) else [reply]


class BankRun:
    """One seed: a cluster, a bank, and rounds of orders with faults."""

    def __init__(self, cluster: Cluster, ingredients: Collection[str], point: str | None) -> None:
        """With a `point`, each round has a crash there, and no other."""
        self.cluster = cluster
        self.ingredients = ingredients
        self.point = point
        self.rng = rng = random.Random(f"bank {cluster.world.seed}")
        self.storage = {**rng.choice(_STORAGES)}
        if point is not None and point.startswith("sync"):
            self.storage = {"durable": True}
        self.has_directory = isinstance(self.storage.get("durable"), str)
        if self.has_directory:
            self.storage["durable"] = os.path.join(cluster.world.directory, "data")
        self.cls = rng.choice((Account, AsyncAccount))
        self.shards = rng.choice((1, 2, 3))
        self.keys = [*range(rng.choice((2, 6))), "x" * 500]
        interleave = rng.choice((None, None, True, False))
        self.interleave = interleave if "interleave_option" in ingredients else None
        self.fee = 0
        self.oracle = Oracle(may_forget=_has_full_dedup_table(cluster.world.seed, ingredients))
        self.deleted: list[str] = []
        self._session = contextlib.ExitStack()

    def _draws(self, ingredient: str, probability: float) -> bool:
        is_drawn = self.rng.random() < probability and ingredient in self.ingredients
        self.cluster.world.coverage[f"bank: {ingredient}"] += is_drawn
        return is_drawn

    def run(self) -> None:
        cluster, rng = self.cluster, self.rng
        is_replicated = "survives" in self.storage
        cluster.start(0 if is_replicated else 2)
        for _ in range(2 if is_replicated else 0 if self.has_directory else rng.randrange(2)):
            cluster.start(2)
        with self._session:
            self._open()
            if "topics" in self.ingredients:
                _get([self.bank[key].listen.remote() for key in self.keys], "subscribing")
            for number in range(rng.choice((2, 3))):
                self._round(number)
            self._audit()
            self.bank.close(delete_state="durable" in self.storage)
            for name in VAULTS:
                zray.kill(self.accounts[name], delete_state="durable" in self.storage)

    def _open(self) -> None:
        """Start a program, which creates the accounts or opens them."""
        self._session.enter_context(self.cluster.driver(self.cluster.nodes[0]))
        lifetime = "detached" if self.storage.get("durable") is True else None
        options = {"lifetime": lifetime, "num_cpus": 0, "get_if_exists": True, **self.storage}
        self.accounts = {
            name: zray.remote(self._edited(Ledger))
            .options(name=name, recovery=recovery, **options)
            .remote(name)
            for name, recovery in VAULTS.items()
        }
        if "topics" in self.ingredients:  # A single actor loses its subscriptions with the GCS.
            for name, vault in self.accounts.items():
                topic().subscribe(vault.on_credit, prefix=prefix_of(name))
        interleave = {} if self.interleave is None else {"interleave": self.interleave}
        self.bank = open_bank(self._edited(self.cls), self.shards, **self.storage, **interleave)
        self.accounts |= {key: self.bank[key] for key in (*self.keys, DOOMED)}

    def _edited(self, cls: type) -> type:
        return with_fee(cls, self.fee) if self.fee else cls

    # -- orders ----------------------------------------------------------------------------------

    def _teller(self, name: str, count: int, *, interrupts: bool) -> Teller:
        orders = [self._order(f"{name}.{each}", interrupts) for each in range(count)]
        self.oracle.add_orders(orders)
        return Teller(self.accounts, orders, self.rng.random())

    def _order(self, name: str, may_interrupt: bool) -> Order:
        rng = self.rng
        methods = ["book", *(m for each in self._selected(_METHODS) for m in _METHODS[each])]
        method = rng.choice(methods)
        # Waits go from earlier accounts to later ones, so that they form no cycle.
        ranked = [DOOMED, *self.keys, *VAULTS]
        sources = (
            self.keys if method in _OF_KEYS else ranked[1 : -1 if method in AWAITING else None]
        )
        source = rng.choice(sources)
        interruption = self._interruption(method) if may_interrupt else ""
        after_s = rng.choice((0.0005, 0.005, 0.01, 0.05))
        if interruption == "kill":
            source, after_s = DOOMED, rng.choice((0.0, after_s, after_s))
        first = ranked.index(source) + 1 if method in AWAITING else 1
        if method == "overlap" or (method in AWAITING and self.interleave is False):
            # These waits hold up a shard, so they could deadlock with a key as their target.
            first = max(first, len(ranked) - len(VAULTS))
        target = None if method.startswith(("book", "withdraw")) else rng.choice(ranked[first:])
        seconds = rng.choice(_DELAYS_S) if method in _WITH_DELAY else None
        if method == "send" and not interruption and rng.random() < 0.7:
            seconds = None
        amount = rng.randint(1, 99)
        return Order(name, method, source, target, amount, seconds, interruption, after_s)

    def _selected(self, ingredients: Iterable[str]) -> list[str]:
        return [each for each in ingredients if each in self.ingredients]

    def _interruption(self, method: str) -> str:
        if method == "exchange" and self._draws("client_retries", 0.7):
            return "client_retries"
        killable = [*_CANCELLABLE, "pay", *["send_in_task"] * ("killed_tasks" in self.ingredients)]
        for name, methods in (
            ("kill", killable),
            ("cancel", _CANCELLABLE),
            ("deadline", _CANCELLABLE),
        ):
            if method in methods and self._draws(name, 0.2):
                return name
        return ""

    # -- rounds and faults -----------------------------------------------------------------------

    def _round(self, number: int) -> None:
        cluster, rng = self.cluster, self.rng
        outage = "resumes" if self.has_directory else "power_cuts"
        has_power_cut = "durable" in self.storage and self._draws(outage, 0.4)
        crashes = rng.randint(0, _CRASHES_MAX - has_power_cut) * ("crashes" in self.ingredients)
        for _ in range(1 if self.point else crashes):
            self._plan_crash()
        # A task that runs again could not repeat the timing of its interruptions.
        in_task = self._teller(f"task{number}", rng.choice((0, 8)), interrupts=False)
        task = programs.call.options(max_retries=-1).remote(in_task.work)
        teller = self._teller(f"driver{number}", 15, interrupts=True)
        teller.send()
        if "joins" in self.ingredients and not self.has_directory and self._draws("joins", 0.2):
            cluster.start(2)
        if has_power_cut:
            cluster.sleep(rng.choice(_DELAYS_S))
            self.oracle.add_outcomes(teller.collect_finished())
            self._cut_power()
        else:
            if self._draws("upgrades", 0.25):
                self._upgrade()
            if steps := self._selected(_STEPS):
                cluster.world.coverage[f"bank: {(step := rng.choice(steps))}"] += 1
                getattr(self, f"_{step}")(f"{step} {number}")
            self.oracle.add_outcomes(teller.collect())
            self.oracle.add_outcomes(zray.get(task))
        cluster.world.crash_points.clear()

    def _plan_crash(self) -> None:
        cluster, rng = self.cluster, self.rng
        if self.point or rng.random() < 0.7:
            point = self.point or rng.choice(SHARD_POINTS)
            is_rare = point.startswith(("database", "cut"))
            cluster.crash_at(point, 0 if is_rare else rng.choice((0, 1, 2, 4, 8)))
        else:
            cluster.world.after(rng.uniform(0.0, 0.05), "fault", self._crash)

    def _crash(self) -> None:
        cluster = self.cluster
        workers = [
            each
            for each in cluster.world.processes.values()
            if isinstance(each, RealWorker) and each.has_journal and not each.dead
        ]
        if workers:
            victim = self.rng.choice(workers)
            kills_node = "survives" in self.storage and len(cluster.nodes) > 2
            (victim.node if kills_node and victim.node is not cluster.nodes[0] else victim).crash(
                "FAULT"
            )

    def _cut_power(self) -> None:
        """Kill all nodes, and open the accounts in a new program, which may have another fee."""
        cluster = self.cluster
        cluster.kill(*cluster.nodes)
        self._session.close()
        if self.has_directory:  # As with zray.init("local"), only the directory remains.
            cluster.world.gcs = SimGcs(cluster.world)
            if self._draws("edits", 0.7):
                self._raise_fee()
        for node in cluster.latest_nodes:
            cluster.restart(node)
        restarted_at = cluster.now
        self._open()
        self._check_fees()
        assert cluster.now < restarted_at + _HANG_S, "the accounts have opened too slowly"

    def _raise_fee(self) -> None:
        self.fee += 1000
        self.oracle.fees.add(self.fee)

    def _upgrade(self) -> None:
        """Raise the fee while calls run. Some of them outlast a short drain_timeout."""
        self._raise_fee()
        upgrades = [(self.bank, self.cls), *((self.accounts[name], Ledger) for name in VAULTS)]
        for actor, cls in upgrades:
            try:
                zray.upgrade(actor, self._edited(cls), drain_timeout=self.rng.choice(_DELAYS_S))
            except errors.UpgradeError:
                zray.upgrade(actor, self._edited(cls), drain_timeout=_HANG_S)
        self._check_fees()

    def _check_fees(self) -> None:
        """Wait for the new code, which may follow the calls that the old code has begun."""

        def is_current() -> bool:
            fees = _get([each.fee.remote() for each in self.accounts.values()], "reading the fees")
            return set(fees) == {self.fee}

        self.cluster.run_until(is_current, _HANG_S, what="an account keeps its old fee")

    # -- steps, each with keys of its own --------------------------------------------------------

    def _delete(self, key: str) -> None:
        assert self.bank.delete(key)
        programs.note(f"deleted {key}")
        self.deleted.append(key)
        assert key not in set(self.bank.keys()), f"the deleted key {key!r} is back"

    def _deletes(self, name: str) -> None:
        """A deleted key loses its state and its timers, whose entry the audit would find."""
        guest = self.bank[name]
        guest.book.remote("before", 1)
        guest.schedule.remote(name, 1, self.accounts["state vault"], 20.0)
        assert self.bank.delete(name)
        assert _get(guest.statement.remote(), name) == []
        self._delete(name)

    def _deleted_subscribers(self, name: str) -> None:
        """The messages that are in flight to a deleted key do not create it again."""

        def publish() -> None:
            for _ in range(20):
                topic().publish(prefix_of(name), ("chatter", 1))
                programs.note_once(f"chatter to {name}")
                programs.sleep(0.002)
            topic().flush()

        _get(self.bank[name].listen.remote(self.rng.choice(("on_credit", "on_credits"))), name)
        publisher = programs.call.options(max_retries=-1).remote(publish)
        self.cluster.run_until(lambda: programs.is_noted(f"chatter to {name}"))
        self._delete(name)
        _get(publisher, name)

    def _deleted_tasks(self, name: str) -> None:
        """The asyncio tasks of a key end with it."""
        if self.cls is AsyncAccount:
            _get(self.bank[name].haunt.remote(), name)
            self._delete(name)

    def _references(self, name: str) -> None:
        accounts = [self.bank[key] for key in self.keys[:2]]
        names = [f"{name} {each}" for each in range(4)]
        for paper in names:
            _get([each.file.remote(paper, [zray.put(paper)]) for each in accounts], name)
        for each in accounts:
            zray.kill(each, no_restart=False)  # The next call loads the state again.
            assert _get([each.read.remote(paper) for paper in names], name) == names

    def _queued_interruptions(self, name: str) -> None:
        """A call that is cancelled or expires in a mailbox fails, or has its entry."""
        account = self.bank[name]
        watch = zray.watch(account)
        slow = account.send.remote("slow", 0, account, 0.1)
        late = account.book.options(timeout=0.01).remote("late", 1)
        zray.cancel(cancelled := account.book.remote("cancelled", 1))
        _get(slow, name)
        for ref, operation in ((late, "late"), (cancelled, "cancelled")):
            try:
                _get(ref, name)
            except errors.TaskCancelledError, errors.DeadlineExceededError:
                continue
            assert operation in [each.operation for each in zray.get(account.statement.remote())]
        entries = zray.get(account.statement.remote())
        assert zray.get(list(account.lines.remote(len(entries)))) == entries
        zray.cancel(watch)

    def _plain_waits(self, name: str) -> None:
        """Other keys run during the wait of a plain method only with interleave=True."""
        holder = self.bank[name]
        neighbour = self._key_where(name, lambda each: each._actor_id == holder._actor_id)
        held = holder.hold.remote(name, _HANG_S if self.interleave else HOLD_S)
        notes = self.cluster.notes
        self.cluster.run_until(lambda: any(each[:2] == (name, "begins") for each in notes))
        _get([neighbour.glance.remote(name), held], name)
        assert self.interleave or (name, "interleaved") not in notes, (
            "another key has run while a plain method waited for a task"
        )

    def _key_where(self, name: str, condition: Callable[[Any], bool]) -> Any:
        return next(filter(condition, (self.bank[name, each] for each in range(1000))))

    def _cycles(self, name: str) -> None:
        """A cycle of waits through other shards or a single actor raises DeadlockError."""
        first = self.bank[name]
        cycle = [
            self._key_where(
                name, lambda each: each._actor_id != first._actor_id or self.shards == 1
            )
        ]
        if self.rng.random() < 0.5:
            options = {"recovery": "state", "survives": self.storage.get("survives")}
            cycle.append(zray.remote(num_cpus=0, **options)(Ledger).remote(name))
        with contextlib.suppress(errors.DeadlockError):
            _get(first.relay.remote([*cycle, first]), name)
            raise AssertionError("a cycle of waits has ended without a DeadlockError")

    def _audit(self) -> None:
        """Wait for the one-way calls and timers, and then for any that must not exist."""

        def missing() -> list[str]:
            refs = [each.statement.remote() for each in self.accounts.values()]
            statements = _get(refs, "reading the statements")
            return self.oracle.audit(dict(zip(self.accounts, statements, strict=True)))

        deadline = self.cluster.now + 20.0
        pause_s = 0.125
        while missing() and self.cluster.now < deadline:
            self.cluster.sleep(pause_s := 2 * pause_s)
        self.cluster.sleep(0.25)
        assert not (left := missing()), f"only one half is booked: {left}"
        if not self.oracle.may_forget:
            check_quotes(self.cluster.notes)
        back = set(self.deleted) & set(self.bank.keys())
        assert not back, f"deleted keys are back: {sorted(back)}"


def _has_full_dedup_table(seed: int, ingredients: Collection[str]) -> bool:
    return "full_dedup_table" in ingredients and seed % 5 == 4


def simulate_bank(
    seed: int, point: str | None = None, ingredients: Collection[str] = INGREDIENTS
) -> NodesWorld:
    """Run one seed. Raises AssertionError with the trace if the bank or zray is wrong."""
    command = f"scripts/sim --shards --seeds {seed}" + (f" --point '{point}'" if point else "")
    if set(ingredients) != set(INGREDIENTS):
        command += f" --only {' '.join(ingredients)}"
    is_full = _has_full_dedup_table(seed, ingredients)
    with shrunk({"actors.recovery.dedup_table.BYTES_MAX": 500} if is_full else {}):
        return simulate_script(
            lambda cluster: BankRun(cluster, ingredients, point).run(),
            seed,
            command,
            tiny="tiny_limits" in ingredients,
        )
