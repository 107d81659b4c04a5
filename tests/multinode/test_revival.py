"""Tests that named detached actors come back from their journals after their nodes were lost.

tests/sim/test_revival.py has more orders in which nodes leave and return.
"""

import contextlib
import itertools
import json
import os
import shutil
import signal
import socket
import stat
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.cluster.nodes import Place
from tests.multinode.test_voters import SMALL, start
from tests.tiers import sweep
from tests.waiting import wait_until
from zray import errors

pytestmark = pytest.mark.timeout(150)

Node = dict[str, Any]
SLOT = ("--resources", '{"slot": 1}')
ON_SLOT = {"resources": {"slot": 0.1}}
DURABLE = {"durable": True, "max_restarts": 1}
REPLICATED = {"durable": True, "survives": "node"}


def counter_class(step: int = 1) -> Any:
    class Counter:
        def __init__(self) -> None:
            self.total = 0

        def add(self) -> int:
            self.total += step
            return self.total

        def token(self) -> int:
            return zray.fencing_token()

        def pid(self) -> int:
            return os.getpid()

        def read(self, name: str) -> str:
            return Path(name).read_text()

        def leave(self) -> None:
            zray.actor.exit_actor()

    base: Any = zray.remote(Counter)
    return base.options(name="visits", lifetime="detached", recovery="state", num_cpus=0)


@contextlib.contextmanager
def connected(node: Node) -> Iterator[None]:
    with zray.init(node["directory"], namespace="shop", log_to_driver=False):
        yield


def create(node: Node, calls: int = 3, step: int = 1, **options: Any) -> int:
    with connected(node):
        counter = counter_class(step).options(**options).remote()
        return int(zray.get([counter.add.remote() for _ in range(calls)], timeout=30)[-1])


def add(node: Node) -> int:
    with connected(node):
        return int(zray.get(zray.get_actor("visits").add.remote(), timeout=30))


def why_missing(node: Node) -> str:
    with connected(node), pytest.raises(errors.ActorNotFoundError) as raised:
        zray.get_actor("visits")
    return str(raised.value)


def kill(place: Place, *nodes: Node) -> None:
    """Kill all processes of the nodes, without giving any of them time to react."""
    processes = [each for node in nodes for each in place.processes(node["directory"])]
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, number)
    wait_until(lambda: not any(place.processes(node["directory"]) for node in nodes))


def stop(place: Place, node: Node) -> None:
    assert place.run("stop", "--dir", node["directory"]).returncode == 0


def journals(*nodes: Node) -> list[Path]:
    return [path for node in nodes for path in Path(node["directory"]).glob("*.journal")]


def problems(place: Place, node: Node) -> str:
    status = json.loads(place.run("status", "--json", "--dir", node["directory"]).stdout)
    return "\n".join(status["problems"])


def delete_state(place: Place, node: Node) -> int:
    command = ("delete-state", "visits", "--namespace", "shop", "--dir", node["directory"])
    return place.run(*command).returncode


# -- one node ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("role", "options"),
    sweep([((), {}), ((), DURABLE), (("--head",), DURABLE)], in_ci=1, rows=True),
    ids=["standalone", "standalone-durable", "head-durable"],
)
def test_an_actor_comes_back_after_a_stop_and_after_a_kill(
    place: Place, role: tuple[str, ...], options: dict[str, Any]
) -> None:
    node = start(place, "a", *role)
    assert create(node, **options) == 3
    stop(place, node)
    assert place.run("doctor", "--clean").returncode in (0, 1)
    node = start(place, "a", *role)
    assert add(node) == 4
    kill(place, node)
    node = start(place, "a", *role)
    assert create(node, calls=1, get_if_exists=True, **options) == 5
    wait_until(lambda: len(journals(node)) == 1, what="the removal of the earlier names")


@pytest.mark.long
def test_timers_and_stored_own_handles_work_after_revivals_without_durable(place: Place) -> None:
    class Clock:
        def __init__(self, _key: Any = None) -> None:
            self.ticks = 0

        def wind(self, period_s: float | None) -> None:
            self.me = zray.get_runtime_context().current_actor
            if period_s:
                self.me.tick.options(every=period_s).remote()

        def tick(self) -> None:
            self.ticks += 1

        def read(self) -> tuple[int, Any]:
            return self.ticks, self.me

    def ticks_of(clock: Any) -> int:
        return int(zray.get(clock.read.remote(), timeout=30)[0])

    options = {"lifetime": "detached", "num_cpus": 0}
    node = start(place, "a")
    for life in range(4):
        with connected(node):
            keys = zray.KeyedActors(Clock, name="clocks", shards=1, **options)
            single = zray.remote(Clock).options(
                name="clock", recovery="state", get_if_exists=True, **options
            )
            clocks = [single.remote(), keys["ticking"]]
            if life == 0:
                zray.get([each.wind.remote(0.05) for each in clocks])
            if life == 1:  # No journal names this life's id when the key is loaded again.
                zray.get(keys["idle"].wind.remote(None))
            for clock in clocks:
                before = ticks_of(clock)
                wait_until(lambda c=clock, before=before: ticks_of(c) > before + 1, 20)
            for clock in (*clocks, keys["idle"]) if life == 3 else ():
                assert ticks_of(zray.get(clock.read.remote())[1]) >= 0
        stop(place, node)
        node = start(place, "a") if life < 3 else node


def test_stored_handles_timers_and_subscriptions_reach_a_revived_actor(place: Place) -> None:
    class Sink:
        def __init__(self, _key: Any = None) -> None:
            self.counts: dict[str, int] = {}

        def add(self, label: str, *_value: Any) -> None:
            self.counts[label] = self.counts.get(label, 0) + 1

        def count(self, label: str) -> int:
            return self.counts.get(label, 0)

    class Source:
        def __init__(self, _key: Any = None) -> None:
            self.sinks: list[Any] = []

        def begin(self, sinks: list[Any], label: str) -> None:
            self.sinks = sinks
            self.timers = [each.add.options(every=0.2).remote(label) for each in sinks]

        def call(self) -> None:
            found = [zray.get_actor("sink"), zray.get_actor("sinks")[0]]  # They have the new ids.
            zray.get([each.add.remote("call") for each in (*self.sinks, *found)])

        def has_timers(self) -> bool:
            return not all(each.done() for each in self.timers)

    def count(sink: Any, label: str) -> int:
        return int(zray.get(sink.count.remote(label), timeout=30))

    options = {"lifetime": "detached", "num_cpus": 0}
    single = {"recovery": "state", "get_if_exists": True, **options}
    for life in range(3):
        with connected(node := start(place, "a")):
            sink_keys = zray.KeyedActors(Sink, name="sinks", shards=1, **options)
            source_keys = zray.KeyedActors(Source, name="sources", shards=1, **options)
            sinks = [zray.remote(Sink).options(name="sink", **single).remote(), sink_keys[0]]
            sources = {"single": zray.remote(Source).options(name="source", **single).remote()}
            sources["key"] = source_keys[0]
            for sink in sinks if life == 0 else ():
                zray.topic("news").subscribe(sink.add)
            for label, source in sources.items():
                zray.get(source.call.remote() if life else source.begin.remote(sinks, label))
            assert [count(each, "call") for each in sinks] == [4 * life] * 2
            zray.topic("news").publish("news", None)
            assert [count(each, "news") for each in sinks] == [life + 1] * 2
            for sink, label in itertools.product(sinks, sources):
                before = count(sink, label)
                wait_until(lambda s=sink, n=label, before=before: count(s, n) > before + 1, 20)
            if life == 2:
                zray.kill(sinks[0])
                sink_keys.close()
                for source in sources.values():
                    wait_until(lambda s=source: not zray.get(s.has_timers.remote()), 20)
                wait_until(lambda: zray.topic("news").subscriber_count() == 0, 20)
        stop(place, node)


@pytest.mark.quick
@pytest.mark.parametrize("role", sweep([(), ("--head",)], in_ci=1), ids=["standalone", "head"])
def test_an_ended_actor_keeps_its_state_until_that_is_deleted(
    place: Place, role: tuple[str, ...]
) -> None:
    node = start(place, "a", *role)
    create(node, durable=True)
    assert delete_state(place, node) == 1
    with connected(node):
        zray.kill(zray.get_actor("visits"))
    kill(place, node)
    node = start(place, "a", *role)
    assert "has ended" in why_missing(node)
    with pytest.raises(errors.OptionError, match="has durable state"):
        create(node)
    assert create(node, calls=1, step=10, durable=True) == 13
    with connected(node):
        zray.kill(zray.get_actor("visits"), delete_state=True)
    assert not journals(node)
    assert create(node, durable=True) == 3


def test_a_damaged_journal_is_reported_and_kept(place: Place) -> None:
    node = start(place, "a")
    create(node, durable=True)
    kill(place, node)
    (journal,) = journals(node)
    intact = journal.read_bytes()
    damaged = intact[:4096] + bytes(len(intact) - 4096)
    journal.write_bytes(damaged)
    node = start(place, "a")
    assert "is damaged" in why_missing(node)
    assert "is damaged" in problems(place, node)
    with pytest.raises(errors.ActorUnavailableError, match="is damaged"):
        create(node, durable=True)
    assert journal.read_bytes() == damaged


@pytest.mark.parametrize("role", sweep([(), ("--head",)], in_ci=1), ids=["standalone", "head"])
def test_a_revived_actor_has_its_upgraded_class_and_its_import_path(
    place: Place, role: tuple[str, ...]
) -> None:
    place.start(*role)
    place.program("def seven():\n    return 7", "helper.py", "program")
    program = """
        import zray

        class Old:
            def add(self):
                return 0

        class New:
            def seven(self):
                import helper
                return helper.seven()

        zray.init(namespace="shop")
        options = dict(name="visits", lifetime="detached", recovery="state", durable=True)
        zray.upgrade(zray.remote(Old).options(**options).remote(), New)
        zray.upgrade(zray.ActorGroup(Old, 1, **options | {"name": "team"}), New)
    """
    place.drive(program, folder="program")
    stop(place, {"directory": str(place.node)})
    with connected(place.start(*role)):
        assert zray.get(zray.get_actor("visits").seven.remote(), timeout=30) == 7
        zray.get(zray.get_actor("team/reviver").__ray_ready__.remote(), timeout=30)
        (team := zray.get_actor("team")).resize(2)
        assert zray.get(team.all.seven.remote(), timeout=30) == [7, 7]


@pytest.mark.long
def test_an_actor_follows_its_node_into_a_cluster_and_out_of_it(place: Place) -> None:
    node = start(place, "a")
    create(node, durable=True)
    for total, role in enumerate([("--head",), (), ("--head",)], 4):
        stop(place, node)
        node = start(place, "a", *role)
        assert add(node) == total


@pytest.mark.slow
def test_a_private_node_refuses_durable_true() -> None:
    with zray.init("local", num_cpus=1), pytest.raises(errors.OptionError, match="=DIRECTORY"):
        counter_class().options(durable=True).remote()


# No other test uses this address, so none takes the head's port while it is down.
@pytest.mark.long
@pytest.mark.parametrize(
    "role", [(), ("--head", "--host", "127.0.63.1")], ids=["standalone", "head"]
)
def test_the_default_directory_may_be_deleted_by_a_reboot(
    place: Place, role: tuple[str, ...]
) -> None:
    def start_default() -> Node:
        done = place.run("start", *SMALL, *role)
        assert done.returncode == 0, done.stderr
        return dict(json.loads(done.stdout))

    first, files = start_default(), place.program("from the working_dir", "note", "files").parent
    create(first, durable=True, runtime_env={"working_dir": str(files)})
    kill(place, first)
    shutil.rmtree(first["directory"])
    shutil.rmtree(files)
    (state,) = filter(Path.is_dir, Path(place.env["XDG_STATE_HOME"], "zray").iterdir())
    assert stat.S_IMODE(state.stat().st_mode) == 0o700
    second = start_default()
    assert second.get("address") == first.get("address")
    assert add(second) == 4
    with connected(second):
        assert zray.get(zray.get_actor("visits").read.remote("note")) == "from the working_dir"


@pytest.mark.long
def test_a_node_warns_if_its_former_port_is_in_use(place: Place) -> None:
    first = start(place, "a", "--head", "--host", "127.0.63.2")
    stop(place, first)
    host, port = first["address"].split(":")
    with socket.create_server((host, int(port))):
        second = start(place, "a", "--head", "--host", host)
    assert second["address"] != first["address"]
    assert f"former port {port} is in use" in Path(second["directory"], "node.log").read_text()


# -- several nodes -------------------------------------------------------------------------------


def join(place: Place, name: str, head: Node, *options: str) -> Node:
    return start(place, name, "--join", head["address"], *options)


@pytest.mark.short_lease
@pytest.mark.long
def test_the_replica_revives_an_actor_whose_node_stays_away(place: Place) -> None:
    head = start(place, "head", "--head")
    one = join(place, "one", head, *SLOT)
    create(head, **REPLICATED, **ON_SLOT)
    kill(place, head, one)
    head = start(place, "head", "--head")
    two = join(place, "two", head, *SLOT)
    assert add(head) == 4
    one = join(place, "one", head)
    wait_until(lambda: not journals(one), what="the removal of the obsolete copy")
    assert add(two) == 5


def test_the_handle_in_a_running_key_reaches_an_actor_after_its_node_has_restarted(
    place: Place,
) -> None:
    class Holder:
        def __init__(self, _key: Any) -> None:
            self.counter = zray.get_actor("visits")

        def add(self) -> int:
            return int(zray.get(self.counter.add.remote()))

    head = start(place, "a", "--head")
    other = start(place, "b", "--join", head["address"], *SLOT)
    assert create(head, **ON_SLOT) == 3
    with connected(head):
        holder = zray.KeyedActors(Holder, name="holders", shards=1, num_cpus=0)[0]
        assert zray.get(holder.add.remote()) == 4
        stop(place, other)
        start(place, "b", "--join", head["address"], *SLOT)
        assert zray.get(zray.get_actor("visits").add.remote(), timeout=30) == 5
        assert zray.get(holder.add.remote(), timeout=30) == 6


@pytest.mark.long
def test_a_remote_driver_creates_finds_and_deletes_a_durable_actor(place: Place) -> None:
    head = start(place, "head", "--head", "--keys", "none")
    for _ in range(2):
        with zray.init(f"zray://{head['address']}", keys="none", namespace="shop"):
            counter = counter_class().options(durable=True).remote()
            assert zray.get(counter.add.remote(), timeout=30) == 1
        stop(place, head)
        head = start(place, "head", "--head", "--keys", "none")
        with zray.init(f"zray://{head['address']}", keys="none", namespace="shop"):
            counter = zray.get_actor("visits")
            assert zray.get(counter.add.remote(), timeout=30) == 2
            zray.kill(counter, delete_state=True)
        wait_until(partial(lambda node: not journals(node), head))


@pytest.mark.parametrize("options", sweep([{"durable": True}, REPLICATED], in_ci=1), ids=str)
def test_a_restored_cluster_has_the_actors_of_the_backup(
    place: Place, options: dict[str, Any]
) -> None:
    head = start(place, "head", "--head")
    one = join(place, "one", head, *SLOT)
    create(head, **options, **ON_SLOT)
    file = str(place.folder / "backup")
    done = place.run("gcs", "backup", file, "--dir", head["directory"], "--json")
    assert json.loads(done.stdout)["omitted"] == [], done.stderr
    assert add(head) == 4
    with connected(head):
        zray.kill(visits := zray.get_actor("visits"), no_restart=False)
        last_token = zray.get(visits.token.remote())
    kill(place, head, one)
    head = start(place, "new", "--head", "--restore", file)
    join(place, "two", head, *SLOT)
    assert add(head) == 4
    with connected(head):
        assert zray.get(zray.get_actor("visits").token.remote()) > last_token
    later = journals(one)
    one = join(place, "one", head)
    wait_until(lambda: "may be stale" in problems(place, one))
    assert journals(one) == later
    assert add(head) == 5


def test_a_durable_group_keeps_its_size_and_its_journaled_callers_across_a_stop(
    place: Place,
) -> None:
    class Caller:
        def call(self, group: Any) -> int:
            return int(zray.get(group[0].add.remote()))

    head = start(place, "head", "--head", "--resources", '{"head": 1}')
    one = join(place, "one", head, *SLOT)
    with connected(one):
        zray.ActorGroup(counter_class(), 1, durable=True, **ON_SLOT).resize(2)
    with connected(head):
        group = zray.get_actor("visits")
        caller = zray.remote(Caller).options(recovery="state", resources={"head": 1}).remote()
        assert zray.get(group.all.add.remote(), timeout=30) == [1, 1]
        for total in (2, 3):
            stop(place, one)
            ref = caller.call.remote(group)
            assert not zray.wait([ref], timeout=5)[0], zray.get(ref)
            join(place, "one", head, *SLOT)
            assert zray.get(ref, timeout=60) == total
            assert len(group) == 2
