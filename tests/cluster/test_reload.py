"""New tasks and actors run the modules that the driver has reloaded, in a script or a notebook."""

import subprocess
import sys
import textwrap

import pytest

from tests.cluster.kernels import kernel
from tests.leases import DEFAULT_LEASE_S
from tests.tiers import sweep
from zray.testing import Cluster

MODULE = """
import zray
def fee({parameters}):
    return {value}
@zray.remote
def decorated():
    return {value}
class Shop:
    def fee(self):
        return fee()
    def nested(self):
        return zray.get(zray.remote(lambda: __import__("pricing").fee()).remote())
"""
BEGIN = f"""
import importlib, os, pathlib, time, zray
def write(value, parameters=""):
    pathlib.Path("pricing.py").write_text({MODULE!r}.format(value=value, parameters=parameters))
def get(refs):
    return zray.get(refs, timeout=20)
write(1)
"""


@pytest.fixture(params=["local", pytest.param("cluster", marks=pytest.mark.slow)])
def address(request, own_nodes):
    if request.param == "local":
        yield "local"
        return
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        cluster.add_node(num_cpus=2)
        yield cluster.address


def run(folder, address, program, begin=BEGIN):
    source = begin + f"ADDRESS = {address!r}\n" + textwrap.dedent(program)
    (folder / "main.py").write_text(source)
    command = [sys.executable, "main.py"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=50)
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.mark.parametrize("runtime_env", sweep([{}, {"working_dir": "."}], in_ci=1))
def test_new_work_follows_a_reload_and_a_running_actor_does_not(tmp_path, address, runtime_env):
    program = f"""
        import pricing
        from pricing import decorated
        zray.init(ADDRESS, runtime_env={runtime_env!r})
        fee, Shop = zray.remote(pricing.fee), zray.remote(num_cpus=0)(pricing.Shop)
        script = zray.remote(lambda _item=0: pricing.fee())
        old = Shop.remote()
        def fees():
            new = Shop.remote()
            refs = [fee.remote(), decorated.remote(), script.remote(), *script.map([0])]
            return set(get([*refs, new.fee.remote(), new.nested.remote()]))
        assert fees() == {{get(old.fee.remote())}} == {{1}}
        for value in (2, 3):  # The file keeps its size, and its time in seconds.
            write(value)
            importlib.reload(pricing)
            assert fees() == {{value}}
        assert get(old.fee.remote()) == 1
        write("4 * 1", "extra=0")
        importlib.reload(pricing)
        assert get(fee.remote(extra=1)) == 4
        assert "modules" not in zray.get_runtime_context().runtime_env
    """
    assert not run(tmp_path, address, program)


def test_an_upgrade_moves_an_actor_and_its_tasks_to_the_reloaded_code(tmp_path, address):
    program = """
        import pricing
        zray.init(ADDRESS)
        shop = zray.remote(num_cpus=0)(pricing.Shop).remote()
        assert get(shop.nested.remote()) == 1
        write(2)
        importlib.reload(pricing)
        zray.upgrade(shop, pricing.Shop)
        assert get([shop.fee.remote(), shop.nested.remote()]) == [2, 2]
    """
    assert not run(tmp_path, address, program)


def test_an_edit_without_a_reload_changes_nothing_or_is_named(tmp_path, address):
    program = """
        import pricing
        zray.init(ADDRESS)
        write(2)
        os.utime("pricing.py", (time.time() + 1,) * 2)
        fee = zray.remote(max_calls=1)(pricing.fee)
        fees = {get(fee.remote()) for _ in range(3)}
        def in_child():
            import multiprocessing
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                return pool.apply(pricing.fee)
        assert fees == {get(zray.remote(in_child).remote())} == {2 if ADDRESS == "local" else 1}
    """
    warnings = run(tmp_path, address, program).count("the module pricing was edited")
    assert warnings == (address == "local")


def test_a_restart_after_a_reload_keeps_the_old_code_or_is_named(tmp_path, address):
    program = """
        import pricing
        zray.init(ADDRESS)
        options = {"num_cpus": 0, "max_restarts": 1, "max_task_retries": 1}
        shop = zray.remote(**options)(pricing.Shop).remote()
        assert get(shop.fee.remote()) == 1
        write(2)
        os.utime("pricing.py", (time.time() + 1,) * 2)
        importlib.reload(pricing)
        zray.kill(shop, no_restart=False)
        assert get(shop.fee.remote()) == (2 if ADDRESS == "local" else 1)
    """
    is_named = "the module pricing was reloaded" in run(tmp_path, address, program)
    assert is_named == (address == "local")


def test_a_job_that_reloads_nothing_keeps_its_workers(tmp_path, address):
    program = """
        zray.init(ADDRESS)
        pid = zray.remote(num_cpus=zray.cluster_resources()["CPU"])(os.getpid)
        before = get(pid.remote())
        import pricing
        assert get(pid.remote()) == before
    """
    assert not run(tmp_path, address, program)


@pytest.mark.slow
def test_a_reload_and_a_load_by_path_in_a_worker_read_the_real_file(tmp_path, address):
    program = """
        import importlib.util, runpy, pricing
        zray.init(ADDRESS)
        def search():
            for value in (2, 3):
                write(value)
                spec = importlib.util.spec_from_file_location("pricing", "pricing.py")
                spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
                assert module.fee() == runpy.run_path("pricing.py")["fee"]() == value
                assert pricing.fee() == value - 1
                assert importlib.reload(pricing).fee() == value
        get(zray.remote(search).remote())
    """
    assert not run(tmp_path, address, program)


@pytest.mark.slow
@pytest.mark.parametrize("load", ["importlib.reload(__import__('pricing'))", "by_path()"])
def test_a_replay_loads_the_text_of_the_first_run(tmp_path, address, load):
    program = f"""
        import importlib.util
        zray.init(ADDRESS)
        def by_path():
            spec = importlib.util.spec_from_file_location("pricing", "pricing.py")
            spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
            return module
        class Till:
            fees = ()
            def sell(self): self.fees += ({load}.fee(),)
            def read(self): return self.fees
        till = zray.remote(recovery="replay")(Till).remote()
        for value in (2, 3, 4):
            get([till.sell.remote(), till.sell.remote()])
            write(value)
            zray.kill(till, no_restart=False)
        assert (fees := get(till.read.remote())) == (1, 1, 2, 2, 3, 3), fees
    """
    assert not run(tmp_path, address, program)


KERNEL = """
import importlib.resources, numba, pathlib
assert pathlib.Path(__file__).with_name("data").exists()
assert (importlib.resources.files(__name__) / "data").is_file()
@numba.njit(cache=True)
def scale(x):
    return x * 2.0
"""


@pytest.mark.slow
def test_a_snapshot_and_a_stored_module_leave_the_caches_of_the_file_alone(tmp_path, address):
    (tmp_path / "kernel").mkdir()
    (tmp_path / "kernel/data").touch()
    (tmp_path / "kernel/__init__.py").write_text(KERNEL)
    program = """
        zray.init(ADDRESS)
        class Model:
            def __zray_start__(self): __import__("kernel").scale(1.0)
            def step(self): self.value = __import__("kernel").scale(1.0)
            def read(self): return self.value
        model = zray.remote(recovery="replay")(Model).remote()
        get(model.step.remote())
        file = pathlib.Path("kernel/__init__.py")
        file.write_text(file.read_text().replace("2.0", "300.0"))
        zray.kill(model, no_restart=False)
        assert get(model.read.remote()) == 2
    """
    run(tmp_path, address, program)
    run(tmp_path, address, "import kernel; assert kernel.scale(1.0) == 300", begin="")


RATES = """
import dataclasses
RATE = 1
def fee(): return RATE + 1
@dataclasses.dataclass
class Shop:
    size: int = 0
    def discount(self): return RATE - 1
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "has_bytecode", "warning"),
    [
        ("import rates, zray; rates.RATE = 5", False, ""),
        ("import zray; edit(); import rates; os.utime('rates.py')", False, ""),
        ("edit(); import rates, zray", True, ""),
        ("import zray, rates; edit()", False, "the module rates was edited"),
        ("import rates; edit(); import zray", True, "the module rates was edited"),
        ("edit(); import rates, zray", False, ""),
        ("edit(); import rates, zray; edit()", False, ""),
        ("import rates, zray; edit()", False, "the module rates was edited"),
        ("import rates; edit('+ 1', '+ 2'); import zray", False, "the module rates was edited"),
        ("import rates; edit('- 1', '- 2'); import zray", False, "the module rates was edited"),
    ],
)
def test_only_an_edit_after_the_import_is_named(tmp_path, own_nodes, steps, has_bytecode, warning):
    (tmp_path / "rates.py").write_text(RATES)
    program = f"""
        import os, pathlib, sys
        sys.dont_write_bytecode = {not has_bytecode}
        def edit(old="RATE = 1", new="RATE = abs(2)"):
            pathlib.Path("rates.py").write_text({RATES!r}.replace(old, new))
        {steps}
        zray.init(ADDRESS, num_cpus=1)
    """
    # The slow import ends the clock tick in which the process has started.
    printed = run(tmp_path, "local", program, begin="import numpy\n")
    assert warning in printed if warning else not printed


@pytest.mark.slow
def test_new_work_follows_autoreload_in_a_kernel(tmp_path, address):
    with kernel(tmp_path, tmp_path) as cell:
        cell("%load_ext autoreload\n%autoreload 2\n" + BEGIN + f"zray.init({address!r})")
        cell("task = zray.remote(lambda: __import__('pricing').fee())")
        assert cell("get(task.remote())") == "1"
        cell("write(0)\nimport pricing")  # This is no reload, but a worker has the earlier text.
        assert cell("get(task.remote())") == "0"
        cell("write(1)")
        cell("import pricing\nfrom pricing import decorated\nShop = zray.remote(pricing.Shop)")
        cell("task = zray.remote(lambda: pricing.fee())\nShop = Shop.options(num_cpus=0)")
        fees = "get([task.remote(), decorated.remote(), Shop.remote().fee.remote()])"
        assert cell(fees) == "[1, 1, 1]"
        cell("write(2)")
        assert cell(fees) == "[2, 2, 2]"
        # IPython patches a plain function in place, and imports nothing.
        cell("path = pathlib.Path('pricing.py')")
        cell("path.write_text(path.read_text().replace('2', '3', 1))")
        assert cell(fees) == "[3, 2, 3]"
        cell("zray.shutdown()")
