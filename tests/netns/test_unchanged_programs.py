"""A program needs no change for machines that lack its modules, its Python or its directories.

The tests share a head, a worker and a laptop. Only the worker has the package `rare`, and only the
head has `common`.
"""

import shutil
import textwrap

import pytest

from tests.netns.conftest import temporary_hosts
from tests.netns.hosts import HOME, NODE_DIRECTORY, PROJECT
from tests.waiting import wait_until

DURABLE = f"{NODE_DIRECTORY}/durable/laptop"
PRELUDE = """
import os, sys, pytest, zray
def on(name, code, **options):
    return zray.remote(resources={name: 1}, **options)(code)
def get(refs):
    return zray.get(refs, timeout=40)
def host():
    return os.uname().nodename
"""
LIBRARY = """
import os
class Thing:
    def host(self, *_):
        return os.uname().nodename
def host(*_):
    return os.uname().nodename
"""
COUNTER = """
class Counter:
    def __init__(self, key=None):
        self.count = 0
    def add(self):
        self.count += 1
        return self.count
def counter(name, directory, **options):
    options |= {"name": name, "recovery": "state", "durable": directory, "num_cpus": 0}
    return zray.remote(**options)(Counter).remote()
zray.init(namespace="runs")
"""


def script(*parts):
    return PRELUDE + "".join(map(textwrap.dedent, parts))


@pytest.fixture(scope="module")
def network(namespaces, run_folder):
    with temporary_hosts(run_folder) as hosts:
        head, worker = hosts.add("head"), hosts.add("worker")
        laptop = hosts.add("laptop", behind_nat=True)
        for host, names in ((head, ["common"]), (worker, ["rare"]), (laptop, ["common", "rare"])):
            host.env["PYTHONPATH"] = f"{HOME}/site-packages"
            for name in names:
                host.write(f"{HOME}/site-packages/{name}.py", LIBRARY)
        head.start_head()
        worker.join(head)
        laptop.connect(head)
        yield hosts


@pytest.fixture
def machines(network):
    for host in network.all:
        for path in host.path(PROJECT).iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    return network.all[:3]


# -- modules ---------------------------------------------------------------------------------------


def test_other_machines_import_the_current_modules_of_a_script(machines):
    head, worker, _laptop = machines
    for name in ("lazy.py", "tools/deep/leaf.py", "src/added.py", "secret.py", "app/__init__.py"):
        head.write(name, "VALUE = 1")
    head.write(".gitignore", "secret.py")
    for host in (head, worker):
        host.write("synced.py", "DATA = open(__file__ + '.txt').read()")
        host.write("synced.py.txt", host.name)
    worker.write("app/__init__.py", "VALUE = 1")
    worker.write("app/model.py", "VALUE = 'stale'")
    worker.write("app/built.py", "VALUE = 1")
    program = """
        from app import model
        zray.init()
        sys.path.insert(0, "src")
        def look():
            import added, app.built, lazy, pkgutil, synced, tools.deep.leaf
            found = [each.name for each in pkgutil.iter_modules(app.__path__)]
            assert found == ["built", "main", "model"], found
            return model.VALUE, synced.DATA, os.getcwd()
        with pytest.raises(ModuleNotFoundError, match="failed on node .*worker"):
            get(on("worker", lambda: __import__("secret")).remote())
        assert get(on("head", lambda: model.__file__).remote()) == model.__file__
        print(*get(on("worker", look).remote()))
    """
    head.write("app/main.py", script(program))
    for value in ("first", "edited"):
        head.write("app/model.py", f"VALUE = {value!r}")
        lines = head.run("python", "-m", "app.main").splitlines()
        assert [each for each in lines if "zray: the module" not in each] == [
            f"{value} worker {PROJECT}"
        ]


@pytest.mark.introspection
def test_other_machines_get_lazily_imported_modules_from_outside_the_scripts_folder(machines):
    head, _worker, _laptop = machines
    head.write("library/direct.py", "from inner import VALUE")
    head.write("library/eager.py", "__lazy_modules__ = ['deep.leaf']\nimport deep.leaf")
    for name in ("inner.py", "deep/__init__.py", "deep/leaf.py"):
        head.write(f"library/{name}", "VALUE = 1")
    program = """
        sys.path.append(os.path.abspath("library"))
        __lazy_modules__ = ["direct"]
        import direct, eager
        zray.init()
        print(*get(on("worker", lambda: (direct.VALUE, eager.deep.leaf.VALUE, host())).remote()))
    """
    head.write("app/main.py", script(program))
    assert head.run("python", "app/main.py").split() == ["1", "1", "worker"]


@pytest.mark.long
def test_a_machine_without_the_drivers_file_loads_the_snapshot_and_names_a_reload(machines):
    head, worker, _laptop = machines
    for name in ("plugin.py", "absent.py", "stale.py"):
        head.write(name, "VALUE = 1")
    worker.write("stale.py", "VALUE = 0")
    program = """
        import importlib.util, absent, stale
        def look():
            spec = importlib.util.spec_from_file_location("plugin", "plugin.py")
            spec.loader.exec_module(plugin := importlib.util.module_from_spec(spec))
            return [each.VALUE for each in (plugin, *map(importlib.reload, (absent, stale)))]
        zray.init()
        assert get(on("worker", look).remote()) == [1, 1, 0]
    """
    head.write("main.py", script(program))
    output = head.run("python", "main.py")
    assert "absent on worker has no file to reload" in output
    assert "stale on worker is reloaded from" in output


def test_modules_work_beside_preload_and_a_working_dir_and_can_be_switched_off(machines):
    head, worker, _laptop = machines
    head.write("model.py", "import os\nPID = os.getpid()")
    head.write("assets/text", "asset")
    worker.write("model.py", "raise SystemExit('stale')")
    program = """
        import model
        with zray.init(preload=["model"]):
            is_forked = on("worker", lambda: model.PID != os.getpid(), max_calls=1)
            assert any(get(is_forked.remote()) for _ in range(5))
            read = lambda: model.PID and open("text").read()
            own = {"working_dir": "assets"}
            assert get(on("worker", read, runtime_env=own).remote()) == "asset"
        open("other.py", "w").close()
        with zray.init(send_modules=False), pytest.raises(ModuleNotFoundError):
            get(on("worker", lambda: __import__("other")).remote())
    """
    head.python(script(program)).wait()


def test_a_detached_actor_keeps_its_modules_and_an_upgrade_replaces_them(machines):
    _head, _worker, laptop = machines
    service = "class Service:\n    def version(self):\n        return {!r}"
    laptop.write("shop/__init__.py", "")
    laptop.write("shop/service.py", service.format("old"))
    start = """
        from shop.service import Service
        zray.init(namespace="shop")
    """
    create = """
        options = {"lifetime": "detached", "recovery": "state", "durable": True}
        actor = zray.remote(name="service", max_restarts=5, **options)(Service).remote()
        get(actor.version.remote())
    """
    upgrade = """
        actor = zray.get_actor("service")
        for step in ("restart", "upgrade", "restart"):
            if step == "upgrade":
                zray.upgrade(actor, Service)
            else:
                zray.kill(actor, no_restart=False)
            print(get(actor.version.remote()))
        zray.kill(actor, delete_state=True)
    """
    laptop.python(script(start, create)).wait()
    laptop.write("shop/service.py", service.format("newer"))
    assert laptop.python(script(start, upgrade)).wait().split() == ["old", "newer", "newer"]


@pytest.mark.long
def test_a_detached_job_in_a_subfolder_has_its_modules_everywhere(machines):
    head, _worker, _laptop = machines
    head.write("scripts/model.py", LIBRARY)
    head.write("scripts/job.py", script("import model\nget(on('worker', model.host).remote())"))
    head.run("zray-node wait $(zray-node run --detach scripts/job.py)")


def test_all_machines_run_the_drivers_version_of_a_package_elsewhere(machines):
    head, worker, _laptop = machines
    package = {
        "__init__.py": "",
        "rates.py": "RATE = 1\nTABLE = open(__file__[:-8] + 'table').read()",
        "lazy.py": "RATE = 1",
    }
    for name, text in package.items():
        head.write(f"src/shop/{name}", text)
        worker.write(f"old/shop/{name}", text.replace("1", "0"))
    for host, place in ((head, "src"), (worker, "old")):
        host.write(f"{place}/shop/table", host.name)
    worker.path(f"{HOME}/site-packages/shop").symlink_to(f"{PROJECT}/old/shop")
    head.write("tools/mapped.py", "RATE = 1")
    program = """
        import importlib.util, multiprocessing, pathlib
        class Finder:  # An editable install has no entry in sys.path.
            def find_spec(name, *_):
                place = {"shop": "src/shop/__init__.py", "mapped": "tools/mapped.py"}.get(name)
                place = place and os.path.abspath(place)
                return place and importlib.util.spec_from_file_location(name, place)
        sys.meta_path.append(Finder)
        import shop.rates
        zray.init()
        for name in ("rates.py", "lazy.py"):
            pathlib.Path("src/shop", name).write_text("RATE = 100")
        def read():
            from shop import lazy, rates
            return lazy.RATE, rates.RATE, rates.TABLE
        def read_here_and_in_a_child():
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                return {read(), pool.apply(read)}
        if __name__ == "__main__":
            for name in ("head", "worker"):
                assert get(on(name, read_here_and_in_a_child).remote()) == {(1, 1, name)}
            import mapped
            assert get(on("worker", lambda: (mapped.RATE, *read())).remote()) == (1, 1, 1, "worker")
    """
    head.write("scripts/train.py", script(program))
    try:
        assert head.run("python", "scripts/train.py") == ""
    finally:
        worker.path(f"{HOME}/site-packages/shop").unlink()


@pytest.mark.long
def test_a_module_or_a_data_file_that_a_machine_does_not_get_is_named(machines):
    head, worker, _laptop = machines
    head.write("private.py", "VALUE = 1")
    head.path("private.py").chmod(0o600)
    head.write("tables/__init__.py", "def read():\n    open(__file__ + '.csv')")
    head.write("plugins/__init__.py", "import glob\nALL = glob.glob(__file__[:-11] + '*.json')")
    head.write("plugins/one.json", "")
    worker.write("removed.py", "")
    program = """
        import tables
        zray.init()
        def optional():
            import plugins, removed
            try:
                import private
            except ImportError:
                return 0
        get([on("worker", optional, max_calls=1).remote() for _ in range(2)])
        assert get(on("head", lambda: __import__("private").VALUE).remote()) == 1
        with pytest.raises(FileNotFoundError, match="(?s)worker.*working_dir"):
            get(on("worker", tables.read).remote())
    """
    plugins, removed, private = head.python(script(program)).wait().splitlines()
    assert "module plugins on worker does not find one.json" in plugins
    assert "module removed on worker is read from this machine's own" in removed
    assert "module private on worker is missing" in private
    assert "only its owner may read it" in private


# -- load failures ---------------------------------------------------------------------------------


def test_work_that_one_node_cannot_load_runs_on_another(machines):
    _head, _worker, laptop = machines
    program = """
        import common, rare
        from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy as Affinity
        zray.init()
        (head,) = (row["NodeID"] for row in zray.nodes() if "head" in row["Resources"])
        remote = lambda **options: zray.remote(scheduling_strategy=Affinity(head, True), **options)
        task = remote(max_retries=0)(rare.host)
        assert get([task.remote() for _ in range(200)]) == ["worker"] * 200
        assert get(remote()(rare.host).map(range(500))) == ["worker"] * 500
        use = remote(max_retries=0)(lambda thing: thing.host())
        things = [rare.Thing(), common.Thing()] * 20
        assert get([use.remote(each) for each in things]) == ["worker", "head"] * 20
        assert get(use.map(things)) == ["worker", "head"] * 20
        def stream():
            yield rare.host()
        assert get(list(remote()(stream).remote())) == ["worker"]

        class User:
            def __init__(self, thing):
                assert not zray.get_runtime_context().was_current_actor_reconstructed
            async def host(self):
                return host()
        assert get(remote()(User).remote(rare.Thing()).host.remote()) == "worker"
        kept = {"recovery": "state", "name": "kept", "lifetime": "detached", "durable": True}
        copied = {"recovery": "state", "survives": "node"}
        for options in ({}, {"recovery": "replay"}, copied, kept):
            actor = remote(**options)(rare.Thing).remote()
            assert get([actor.host.remote() for _ in range(3)]) == ["worker"] * 3, options
            zray.kill(actor)
        for library, name in ((rare, "worker"), (common, "head")):
            shared = zray.remote(isolation="shared")(library.Thing).remote()
            assert get(shared.host.remote()) == name

        advice = r"(?s)node \\w+ \\((head|worker), Python .*No module named.*py_modules"
        for ref in (
            on("head", rare.host).remote(),
            zray.remote(lambda: (rare, common)).remote(),
            use.remote(things),
            *on("head", rare.host).map(range(3)),
        ):
            with pytest.raises(zray.exceptions.SerializationError, match=advice):
                get(ref)
        with pytest.raises(zray.exceptions.ActorDiedError, match=advice):
            get(remote()(User).remote(things).host.remote())
    """
    laptop.python(script(program)).wait()


@pytest.mark.long
def test_leased_tasks_leave_a_node_that_cannot_load_them(machines):
    head, _worker, _laptop = machines
    program = """
        import importlib
        class Rare:
            def __reduce__(self):
                return importlib.import_module, ("rare",)
        task = zray.remote(lambda module: module and module.host())
        for batch in ([Rare()], [None, Rare(), None]):
            for _ in range(30):
                get(task.remote(None))
            hosts = get([task.remote(each) for each in batch])
            assert hosts == [each and "worker" for each in batch]
    """
    head.python(script(program)).wait()


@pytest.mark.long
def test_a_late_node_gets_the_modules_and_with_another_python_only_its_own_work(network, machines):
    head, late = machines[0], network.add("late")
    late.env["PYTHONPATH"] = f"{HOME}/site-packages"
    pretence = "from zray.protocol import version; version.PYTHON = '3.99'"
    late.write(f"{HOME}/site-packages/sitecustomize.py", pretence)
    head.write("model.py", LIBRARY)
    program = """
        import model
        zray.init()
        input("connected")
        assert get(on("late", model.host).remote()) == "late"
        spread = zray.remote(scheduling_strategy="SPREAD")
        assert "late" not in get(spread(model.host).map(range(30)))
        assert "late" not in get([spread(model.Thing).remote().host.remote() for _ in range(3)])
        group = zray.util.placement_group([{"CPU": 0.1}] * 3, strategy="SPREAD")
        assert group.wait(30)
        print(zray.util.placement_group_table(group)["bundles_to_node_id"])
    """
    driver = head.python(script(program))
    driver.expect("connected")
    late.join(head)
    driver.send()
    assert late.node_id() not in driver.wait()
    assert f"node {late.node_id()} runs Python 3.99" in head.run("zray-node", "status")
    cache = late.path(f"{NODE_DIRECTORY}/files")
    wait_until(lambda: not any(cache.iterdir()), 30, what="the eviction of the modules")
    late.run("zray-node", "stop")


def test_init_warns_once_of_an_imported_package_with_another_major_version(machines):
    _head, worker, laptop = machines
    versions = {
        "major": ("1.26", "2.4"),
        "minor": ("1.1", "1.2"),
        "unused": ("1.0", "2.0"),
        "dated": ("2024.1", "2025.1"),
    }
    own = f"{HOME}/venv/site-packages"
    for name, (here, there) in versions.items():
        for host, site, version in ((laptop, own, here), (worker, f"{HOME}/site-packages", there)):
            host.write(f"{site}/{name}/__init__.py", "")
            host.write(f"{site}/{name}_dist-{version}.dist-info/RECORD", f"{name}/__init__.py,,")
    program = f"""
        sys.path.insert(1, {own!r})
        import major, minor, dated
        zray.init(), zray.shutdown(), zray.init()
    """
    (warning,) = laptop.python(script(program)).wait().splitlines()
    assert warning.startswith("zray: major-dist is 1.26 here and 2.4 on worker. ")
    shutil.copytree(laptop.path(own), worker.path(own))  # A worker prefers its driver's path.
    assert laptop.python(script(program)).wait() == ""


# -- durable directories ---------------------------------------------------------------------------


def test_a_remote_driver_resumes_and_deletes_its_durable_state(machines):
    _head, worker, laptop = machines
    program = """
        actors = [
            counter("first", "runs/7", resources={"worker": 1}),
            counter("spread", "runs/7", scheduling_strategy="SPREAD"),
            counter("shared", "runs/7", isolation="shared"),
            counter("detached", "runs/7", lifetime="detached"),
            zray.ActorGroup(Counter, size=1, name="group", recovery="state", durable="runs/7"),
        ]
        keyed = zray.KeyedActors(Counter, name="keyed", shards=2, durable="runs/7")
        print(get([each.add.remote() for each in (*actors, keyed["a"])]))
        for each in actors:
            zray.kill(each, delete_state="delete" in sys.argv)
        keyed.close(delete_state="delete" in sys.argv)
    """
    first = laptop.python(script(COUNTER, program)).wait().splitlines()
    assert first == [
        f"zray: durable='runs/7' starts empty in worker:{DURABLE}/runs/7",
        str([1] * 6),
    ]
    assert len([*worker.path(f"{DURABLE}/runs/7").glob("*.journal")]) == 7
    assert laptop.python(script(COUNTER, program), "delete").wait() == str([2] * 6)
    assert not [*worker.path(f"{DURABLE}/runs/7").glob("*.journal")]


@pytest.mark.long
def test_a_task_resumes_the_state_that_a_task_on_another_machine_has_created(machines):
    head, worker, _laptop = machines
    program = """
        def count(name, delete=False):
            actor = counter(name, "~/of-tasks")
            total = get(actor.add.remote())
            zray.kill(actor, delete_state=delete)
            return total
        steps = [("worker", "a"), ("head", "b"), ("head", "a", True)]
        steps += [("head", "a"), ("worker", "b")]
        print([get(on(machine, count).remote(*step)) for machine, *step in steps])
    """
    assert head.python(script(COUNTER, program)).wait() == "[1, 1, 2, 1, 2]"
    assert not [*worker.path(f"{HOME}/of-tasks").glob("*.journal")]


def test_a_remote_driver_never_starts_empty_while_its_state_is_absent(machines):
    head, worker, laptop = machines
    program = """
        actor = counter("only", "absent", resources=dict.fromkeys(sys.argv[1:], 1))
        print(get(actor.add.remote()))
    """
    laptop.write("count.py", script(COUNTER, program))
    assert laptop.run("python count.py worker").endswith("\n1")
    worker.run("zray-node", "stop")
    place = f"worker:{DURABLE}/absent"
    assert f"state in {place}" in laptop.run("ZRAY_ADDRESS=local python count.py", check=False)
    shutil.rmtree(laptop.path("absent"))  # Another laptop has only the cluster's record.
    assert f"its state is in {place}" in laptop.run("python count.py", check=False)
    worker.join(head)
    assert laptop.run("python count.py").endswith(f"resumes the state in {place}\n2")


# -- waits -----------------------------------------------------------------------------------------


def test_a_key_in_a_greenlet_waits_for_a_task_on_another_machine(machines):
    _head, _worker, laptop = machines
    program = """
        from greenlet import greenlet
        class Product:
            def __init__(self, key):
                self.price = len(key)
            def read(self):
                return self.price
            def compare(self, other):
                ask = on("head", lambda: (host(), get(other.read.remote())))
                return host(), greenlet(get).switch(ask.remote())
        zray.init()
        options = {"shards": 1, "interleave": True, "resources": {"worker": 1}, "num_cpus": 0}
        keys = zray.KeyedActors(Product, name="products", **options)
        assert get(keys["a"].compare.remote(keys["rice"])) == ("worker", ("head", 4))
    """
    laptop.python(script(program)).wait()


def test_declared_calls_from_another_machine_share_a_pickle_and_survive_a_crash(machines):
    _head, _worker, laptop = machines
    program = """
        import collections
        class Window:
            pickles = 0
            def __init__(self):
                self.rows, self.count = collections.deque(map(str, range(30_000))), 0
            def __getstate__(self):
                type(self).pickles += 1
                return vars(self)
            @zray.method(may_block=False)
            def push(self, row):
                self.rows.append(row)
                while len(self.rows) > 30_000:
                    self.rows.popleft()
                self.count += 1
                return self.count
            def read(self):
                return os.getpid(), self.pickles
        zray.init()
        window = on("worker", Window, recovery="state", num_cpus=0).remote()
        get([window.push.remote("a") for _ in range(1000)])
        pid, pickles = get(window.read.remote())
        assert pickles < 400, pickles
        refs = [window.push.remote("b") for _ in range(1000)]
        get(refs[100])
        get(on("worker", lambda: os.kill(pid, 9)).remote())
        assert get(refs) == [*range(1001, 2001)]
    """
    laptop.python(script(program)).wait()
