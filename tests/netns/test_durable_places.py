"""Durable state stays off ephemeral nodes, and each member has its own relative directories."""

import shutil

import pytest

from tests import last_release
from tests.netns.hosts import HOME, NODE_DIRECTORY, PORT
from tests.netns.test_unchanged_programs import COUNTER, script
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(240)

COUNT = script(COUNTER, 'print(get(counter("c", sys.argv[1]).add.remote()))')
DETACHED = """
    from zray.errors import DurabilityError
    from zray.util import placement_group
    from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy as Affinity
    def add(name, durable=True, **options):
        options |= {"lifetime": "detached", "get_if_exists": True, "max_restarts": -1}
        return get(counter(name, durable, **options).add.remote())
"""


def count(host, directory="bank"):
    return host.python(COUNT, directory).wait()


def start_ephemeral(host, head):
    host.install_key(head)
    host.spawn_node("--ephemeral", "--join", f"{head.address}:{PORT}").expect("A node runs")


def test_every_kind_of_state_outlives_the_ephemeral_nodes(hosts):
    head, spot, other, laptop = map(hosts.add, ("head", "spot", "other", "laptop"))
    head.start_head()
    start_ephemeral(spot, head)
    start_ephemeral(other, head)
    laptop.connect(head)
    program = """
        def use():
            here = Affinity(zray.get_runtime_context().get_node_id(), soft=True)
            keys = zray.KeyedActors(Counter, name="keys", shards=3, durable=True)
            group = zray.ActorGroup(
                Counter, size=1, name="group", recovery="state", durable=True,
                lifetime="detached", get_if_exists=True, scheduling_strategy=here,
            )
            return {
                add("soft", scheduling_strategy=here),
                add("shared", isolation="shared"),
                add("replicated", survives="node", scheduling_strategy=here),
                get(counter("directory", "of-task").add.remote()),
                *get([group.add.remote(), *(keys[key].add.remote() for key in range(12))]),
            }
        print(get(on(sys.argv[1], use, num_cpus=0).remote()))
    """
    assert head.python(script(COUNTER, DETACHED, program), "spot").wait() == "{1}"
    refusals = """
        (node,) = (row["NodeID"] for row in zray.nodes() if "spot" in row["Resources"])
        get((group := placement_group([{"spot": 1}])).ready())
        for where in (
            {"resources": {"spot": 1}},
            {"scheduling_strategy": Affinity(node, soft=False)},
            {"placement_group": group},
        ):
            for durable in (True, "refused"):
                with pytest.raises(DurabilityError, match="--ephemeral"):
                    add("refused", durable, **where)
        captures = {"placement_group": group, "placement_group_capture_child_tasks": True}
        with pytest.raises(DurabilityError, match="--ephemeral"):
            get(on("spot", add, num_cpus=0, **captures).remote("refused"))
        print(add("refused"))
    """
    assert laptop.python(script(COUNTER, DETACHED, refusals)).wait() == "1"
    pending = """
        blocker = placement_group([{"other": 100}])
        get(blocker.ready())
        options = {"lifetime": "detached", "placement_group": placement_group([{"other": 1}])}
        ref = counter("late", True, **options).add.remote()
        zray.util.remove_placement_group(blocker)
        with pytest.raises(DurabilityError, match="--ephemeral"):
            get(ref)
    """
    head.python(script(COUNTER, DETACHED, pending)).wait()
    assert "only ephemeral nodes have spot:" in spot.run(
        "env", f"ZRAY_ADDRESS={NODE_DIRECTORY}", "python", "-c", COUNT, "bank", check=False
    )
    assert not [*other.path(NODE_DIRECTORY).glob("*.journal")]
    spot.run("zray-node", "drain", "self", "--dir", NODE_DIRECTORY, "--timeout", "3", "--force")
    assert head.python(script(COUNTER, DETACHED, program), "other").wait().endswith("{2}")


def test_members_have_separate_directories_without_a_writable_home(hosts):
    head, ann, bob = map(hosts.add, ("head", "ann", "bob"))
    head.env["HOME"] = "/proc"
    head.start_head("--keys", f"{HOME}/.zray/cluster")
    head.env["HOME"] = HOME
    ann.connect(head)
    bob.connect(head)
    place = f"head:{NODE_DIRECTORY}/durable/ann/bank"
    assert count(head) == "1"
    assert f"starts empty in {place}" in count(ann)
    assert place in (first := count(bob))
    assert first.endswith("\n1")
    assert count(bob, "../ann/bank").endswith("\n1")
    for lost in ("bank", f"{HOME}/.zray/cluster"):  # Ann gets a new laptop and a new key.
        shutil.rmtree(ann.path(lost))
    ann.connect(head)
    assert count(ann).endswith(f"resumes the state in {place}\n2")
    in_task = """
        print(get(on("head", lambda: get(counter("c", "bank").add.remote())).remote()))
    """
    elsewhere = "os.mkdir('elsewhere'); os.chdir('elsewhere')"
    shutil.rmtree(head.path("bank"))
    assert [each.python(script(elsewhere, COUNTER, in_task)).wait() for each in (ann, bob)] == [
        "3",
        "2",
    ]
    # The head has a folder with the path of their working directories.
    same_path = script(COUNTER, in_task.replace("bank", "new"))
    assert [each.python(same_path).wait() for each in (ann, bob)] == ["1", "1"]
    assert count(bob, "new").endswith("\n2")


@pytest.mark.long
def test_a_directory_outlives_a_temporary_node_directory(hosts):
    head, laptop = map(hosts.add, ("head", "laptop"))
    for job in "12":
        head.start_head("--dir", f"/tmp/job-{job}")
        laptop.connect(head)
        assert count(laptop).endswith(job)
        head.run(f"zray-node stop --dir /tmp/job-{job}; rm -r /tmp/job-{job}")


@pytest.mark.long
def test_an_ephemeral_node_may_use_a_shared_file_system(hosts, tmp_path):
    head, spot = (hosts.add(name, shared=[tmp_path]) for name in ("head", "spot"))
    laptop = hosts.add("laptop")
    head.start_head()
    start_ephemeral(spot, head)
    laptop.connect(head)
    program = f'print(add("c", "{tmp_path}/bank", resources={{"spot": 1}}))'
    assert laptop.python(script(COUNTER, DETACHED, program)).wait().endswith("\n1")


@pytest.mark.long
def test_the_state_that_release_0_4_has_placed_is_found(hosts, tmp_path):
    programs = last_release.install(tmp_path / "old", last_release.COMMIT_OF_0_4)
    head, ann, bob = (hosts.add(name, shared=[tmp_path]) for name in ("head", "ann", "bob"))
    path = head.env["PATH"]
    for host in (head, ann, bob):
        host.env["PATH"] = f"{programs}:{path}"
    head.start_head()
    ann.connect(head)
    bob.connect(head)
    for name in ("bank", "unmarked", "unrecorded"):
        assert count(ann, name).endswith(f"head:{HOME}/{name}\n1")
    assert count(bob, "early").endswith(f"head:{HOME}/early\n1")
    head.run("zray-node stop")
    for host in (head, ann, bob):
        host.env["PATH"] = path
    head.start_head()
    assert (count(ann), count(bob, "early")) == ("2", "2")
    assert count(bob).endswith("that absolute path\n1")
    shutil.rmtree(ann.path("unmarked"))
    assert count(ann, "unmarked").endswith("\n2")
    head.run(f"zray-node stop; rm -r {NODE_DIRECTORY}")
    head.start_head()
    shutil.rmtree(ann.path("unrecorded"))
    assert count(ann, "unrecorded").endswith("\n2")


@pytest.mark.long
def test_status_names_a_remedy_for_copies_that_are_all_on_ephemeral_nodes(hosts):
    head, spot, other = map(hosts.add, ("head", "spot", "other"))
    head.start_head()
    start_ephemeral(spot, head)
    start_ephemeral(other, head)
    program = script(COUNTER, DETACHED, 'print(add("c", survives="node", resources={"spot": 1}))')
    assert head.python(program).wait() == "1"
    head.run("zray-node stop")
    head.start_head()
    assert head.python(program).wait().endswith("2")
    wait_until(lambda: "only on ephemeral nodes: `zray-node drain`" in head.run("zray-node status"))
    drain = f"zray-node drain self --dir {NODE_DIRECTORY} --timeout 15 --force"
    for each in [host.spawn(drain) for host in (spot, other)]:
        each.wait(check=False)
    wait_until(lambda: not any(host.path(NODE_DIRECTORY).exists() for host in (spot, other)))
    start_ephemeral(spot, head)
    assert head.python(program).wait().endswith("3")
    assert "only on ephemeral" not in head.run("zray-node status")


@pytest.mark.long
def test_the_creator_of_a_durable_actor_replays_on_another_kind_of_node(hosts):
    head, spot, other = map(hosts.add, ("head", "spot", "other"))
    head.start_head()
    other.join(head)
    start_ephemeral(spot, head)
    program = """
        @zray.remote(recovery="replay", survives="node", max_restarts=-1)
        class Parent:
            def add(self):
                return add("child", survives="node")
        node = Affinity(sys.argv[1], soft=True)
        parent = Parent.options(scheduling_strategy=node).remote()
        print("first", get(parent.add.remote()))
        input()
        print(get(parent.add.remote()))
    """
    driver = head.python(script(COUNTER, DETACHED, program), spot.node_id())
    driver.expect("first 1")
    spot.power_off()
    driver.send()
    assert driver.wait().endswith("\n2")


@pytest.mark.long
def test_a_task_warns_once_of_the_state_of_a_namesake(hosts, tmp_path):
    head, ann, bob = (hosts.add(name, shared=[tmp_path]) for name in ("head", "ann", "bob"))
    head.start_head()
    ann.connect(head)
    bob.connect(head)
    in_task = (
        'print("is", get(on("head", lambda: get(counter("c", "bank").add.remote())).remote()))'
    )

    def warns(host, directory, total):
        output = host.python(script(f"os.chdir('{directory}')", COUNTER, in_task)).wait()
        assert f"is {total}" in output
        return "may be another user's" in output

    # The inode numbers of this directory are equal, as on cloned disks.
    assert [warns(each, tmp_path, n) for n, each in enumerate((ann, ann, bob), 1)] == [0, 0, 1]
    deletion = (
        'get(on("head", lambda: zray.kill(counter("c", "bank"), delete_state=True)).remote())'
    )
    ann.python(script(f"os.chdir('{tmp_path}')", COUNTER, deletion)).wait()
    assert [warns(each, tmp_path, n) for n, each in enumerate((bob, ann), 1)] == [0, 1]
    assert count(head, "~/old") == "1"
    in_task = in_task.replace("bank", "old")
    assert [warns(ann, ".", total) for total in (2, 3)] == [True, False]


@pytest.mark.long
def test_a_job_in_the_home_directory_resumes_the_state_of_its_submitter(hosts):
    head, ann, bob = map(hosts.add, ("head", "ann", "bob"))
    head.run(f"cd; zray-node start --head --host {head.address} --port {PORT} --num-cpus 1")
    head.write(f"{HOME}/count.py", COUNT)
    ann.connect(head)
    bob.connect(head)
    submit = """
        import os, time
        from ray.job_submission import JobSubmissionClient
        client = JobSubmissionClient(os.environ["ZRAY_ADDRESS"])
        job = client.submit_job(entrypoint="python count.py bank")
        while not client.get_job_status(job).is_terminal():
            time.sleep(0.1)
        print(client.get_job_logs(job))
    """
    for host in ann, bob:
        host.write("submit.py", submit)
    command = "zray-node run --as-ray submit.py"
    assert count(ann).endswith("\n1")
    assert (ann.run(command).strip(), count(ann)) == ("2", "3")
    assert bob.run(command).strip().endswith("durable/ann/bank, give durable= that path\n1")


SHOP = """
    import random, threading
    class Seat:
        guest = None
    class Show:
        free = 10
        def __init__(self, key):
            pass
        def take(self, seats):
            self.free -= seats
            return self.free
    class Order:
        def __init__(self, key):
            self.seats = [Seat() for _ in range(50)]
        def book(self, guest):
            seat = zray.step(random.choice, self.seats)
            is_repeat = os.path.exists(mark := os.path.expanduser("~/taken"))
            get(zray.get_actor("shows")["hamlet"].take.remote(4))
            if not is_repeat:
                with open(mark, "w") as file:
                    print(self.seats.index(seat), file=file)
                threading.Event().wait()
            seat.guest = guest
        def booked(self):
            return [number for number, seat in enumerate(self.seats) if seat.guest]
    zray.init(namespace="shop")
    order = (orders := zray.KeyedActors(Order, name="orders", shards=1, durable="orders"))[1]
    input()
    show = (shows := zray.KeyedActors(Show, name="shows", shards=1, durable="shows"))["hamlet"]
    if sys.argv[1] == "first":
        get(show.take.remote(0))
        order.book.remote("ann")
        input()
    print(*get(order.booked.remote()), get(show.take.remote(0)))
"""


def test_a_repeat_on_the_head_waits_for_the_keys_of_a_laptop_and_keeps_its_seat(hosts):
    head, laptop = map(hosts.add, ("head", "laptop"))
    head.start_head()
    laptop.connect(head)
    first, taken = laptop.python(script(SHOP), "first"), head.path(f"{HOME}/taken")
    first.send()
    wait_until(lambda: taken.exists() and taken.read_text(), 60)
    seat = taken.read_text().strip()
    first.kill()
    head.reboot()
    head.start_head()
    second = laptop.python(script(SHOP), "second")
    second.expect("calls wait for durable actor 'shows'", 60)
    second.send()
    assert second.wait().endswith(f"\n{seat} 6")
