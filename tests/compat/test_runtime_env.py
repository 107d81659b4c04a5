"""Tests runtime_env: working directories, modules, variables, hooks and packages.

The tests build tiny wheels, so they need no network.
"""

import logging
import os
import shutil
import subprocess
import sys
import threading
import zipfile

import pytest

import zray as ray
from tests.compat.conftest import connected
from tests.tiers import sweep

pytestmark = pytest.mark.slow


@pytest.fixture(
    scope="module",
    params=[pytest.param("one node", marks=pytest.mark.long), "three nodes"],
    autouse=True,
)
def nodes(request, shared_nodes):
    yield from connected(request, shared_nodes)


def make_wheel(folder, name, version="1.0", text="VALUE = 1"):
    """Write a wheel with one module and return its path."""
    folder.mkdir(exist_ok=True)
    path = folder / f"{name}-{version}-py3-none-any.whl"
    info = f"{name}-{version}.dist-info"
    files = {
        f"{name}.py": text,
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/RECORD": "",
    }
    with zipfile.ZipFile(path, "w") as wheel:
        for place, content in files.items():
            wheel.writestr(place, content)
    return str(path)


@pytest.fixture
def project(tmp_path):
    """Return a typical project directory."""
    folder = tmp_path / "project"
    (folder / "inside").mkdir(parents=True)
    (folder / "rates_of_project.py").write_text("RATE = 7")
    (folder / "inside" / "data.txt").write_text("some data")
    (folder / "secret.log").write_text("not for others")
    return folder


@pytest.fixture
def cache(tmp_path):
    """Return env_vars that put the cache of package environments under tmp_path."""
    return {"XDG_CACHE_HOME": str(tmp_path / "cache")}


@ray.remote
def look():
    import rates_of_project

    with open("inside/data.txt") as file:
        return rates_of_project.RATE, file.read(), sorted(os.listdir()), os.getcwd()


@ray.remote
class Looks:
    def look(self):
        return look.__wrapped__()


def test_tasks_and_actors_run_in_a_copy_of_the_working_dir(project):
    env = {"working_dir": str(project), "excludes": ["*.log"]}
    rate, text, names, folder = ray.get(look.options(runtime_env=env).remote(), timeout=30)
    assert (rate, text) == (7, "some data")
    assert set(names) - {"__pycache__"} == {"inside", "rates_of_project.py"}
    assert folder != str(project)
    actor = Looks.options(runtime_env=env).remote()
    assert ray.get(actor.look.remote(), timeout=30)[:2] == (rate, text)


def test_the_working_dir_is_uploaded_at_the_first_call_of_a_function(project):
    for rate in (7, 80):
        (project / "rates_of_project.py").write_text(f"RATE = {rate}")
        function = ray.remote(runtime_env={"working_dir": str(project)})(look.__wrapped__)
        assert ray.get(function.remote(), timeout=30)[0] == rate


def test_the_working_dir_can_be_a_zip_file(project, tmp_path):
    path = tmp_path / "project.zip"
    with zipfile.ZipFile(path, "w") as archive:
        for name in ("rates_of_project.py", "inside/data.txt"):
            archive.write(project / name, name)
    ref = look.options(runtime_env={"working_dir": path}).remote()
    assert ray.get(ref, timeout=30)[:2] == (7, "some data")


def test_child_tasks_inherit_the_runtime_env(project):
    @ray.remote
    def outer():
        return ray.get(look.remote()), ray.get_runtime_context().runtime_env["env_vars"]

    env = {"working_dir": str(project), "env_vars": {"ONE": "1", "PATH_OF_MINE": "${HOME}/x"}}
    found, env_vars = ray.get(outer.options(runtime_env=env).remote(), timeout=30)
    assert found[0] == 7
    assert env_vars == env["env_vars"]


def test_a_function_keeps_its_working_dir_when_another_task_calls_it(project):
    """The directory is deleted first, because a task on another machine would not have it."""
    inner = ray.remote(runtime_env={"working_dir": str(project)})(look.__wrapped__)
    ref = ray.put(inner)
    shutil.rmtree(project)

    @ray.remote
    def outer(function):
        return ray.get(function.remote())

    assert ray.get(outer.remote(ref), timeout=30)[0] == 7


def test_a_variable_may_be_longer_than_a_socket_buffer():
    env = {"env_vars": {"LONG": "x" * 1_000_000}}
    ref = ray.remote(runtime_env=env)(lambda: len(os.environ["LONG"])).remote()
    assert ray.get(ref, timeout=30) == 1_000_000


def test_a_variable_can_expand_variables_of_the_node():
    env = {"env_vars": {"MINE": "${HOME}:${NOT_SET_ANYWHERE}:$HOME"}}
    ref = ray.remote(runtime_env=env)(lambda: os.environ["MINE"]).remote()
    assert ray.get(ref, timeout=30) == f"{os.environ['HOME']}::$HOME"


def test_variables_that_are_read_at_start_up_take_effect(project):
    with open("/proc/self/maps") as maps:
        library = next(line.split(None, 5)[5].strip() for line in maps if "/libm." in line)
    shutil.copy(library, project / "libof_test.so")
    (project / "inside" / "of_python_path.py").touch()
    variables = {
        "PYTHONPATH": "inside",
        "LD_LIBRARY_PATH": str(project),
        "TZ": "ABC-5",
        "PYTHONHASHSEED": "0",
        "PYTHONOPTIMIZE": "2",
    }

    def effects():
        import ctypes
        import time

        __import__("of_python_path")
        ctypes.CDLL("libof_test.so")
        return time.localtime(0).tm_hour, sys.flags.hash_randomization, sys.flags.optimize

    class Holder:
        def nested(self):
            return effects(), ray.get(ray.remote(effects).remote())

    env = {"env_vars": variables, "working_dir": str(project)}
    holder = ray.remote(runtime_env=env)(Holder).remote()
    assert ray.get(holder.nested.remote(), timeout=50) == ((5, 0, 2), (5, 0, 2))


def test_variables_that_break_python_startup_raise_a_setup_error():
    ref = look.options(runtime_env={"env_vars": {"PYTHONHASHSEED": "often"}}).remote()
    with pytest.raises(ray.exceptions.RuntimeEnvSetupError, match="PYTHONHASHSEED must be"):
        ray.get(ref, timeout=50)


def test_a_child_process_in_another_directory_imports_from_the_working_dir(project):
    @ray.remote(runtime_env={"working_dir": str(project)})
    def child():
        return subprocess.call([sys.executable, "-c", "import rates_of_project"], cwd="/")

    assert ray.get(child.remote(), timeout=50) == 0


def test_py_modules_accepts_directories_files_and_wheels(tmp_path):
    package = tmp_path / "package_of_folder"
    package.mkdir()
    (package / "__init__.py").write_text("from .part import NAME")
    (package / "part.py").write_text("NAME = 'folder'")
    (tmp_path / "module_of_file.py").write_text("NAME = 'file'")
    wheel = make_wheel(tmp_path, "module_of_wheel", text="NAME = 'wheel'")

    @ray.remote(runtime_env={"py_modules": [package, tmp_path / "module_of_file.py", wheel]})
    def names():
        import module_of_file
        import module_of_wheel
        import package_of_folder

        return package_of_folder.NAME, module_of_file.NAME, module_of_wheel.NAME

    assert ray.get(names.remote(), timeout=30) == ("folder", "file", "wheel")


@pytest.mark.quick
def test_the_setup_hook_runs_first_in_each_process(tmp_path):
    logger, path = logging.getLogger("of_hook"), tmp_path / "hook_of_test.py"
    path.write_text("import logging\ndef set_up(): logging.getLogger('of_hook').setLevel(10)")
    by_name = {"py_modules": [path], "worker_process_setup_hook": "hook_of_test.set_up"}

    @ray.remote
    def level():
        return logger.level

    @ray.remote
    class Levels:
        def __init__(self):
            self.level = logger.level

        def get(self):
            return self.level, ray.get(level.remote())

    for env in ({"worker_process_setup_hook": lambda: logger.setLevel(10)}, by_name):
        assert ray.get(level.options(runtime_env=env).remote(), timeout=30) == 10
        levels = Levels.options(runtime_env=env).remote()
        assert ray.get(levels.get.remote(), timeout=30) == (10, 10)
    assert ray.get(level.remote(), timeout=30) == 0


def test_a_failing_setup_hook_fails_every_task_that_needs_it():
    env = {"worker_process_setup_hook": lambda: 1 / 0}
    for _ in range(2):
        with pytest.raises(ray.exceptions.RuntimeEnvSetupError, match="ZeroDivisionError"):
            ray.get(look.options(runtime_env=env).remote(), timeout=30)


@pytest.mark.parametrize("installer", sweep(["pip", "uv"], in_ci=1))
def test_packages_of_a_task_take_precedence_over_those_of_the_node(tmp_path, cache, installer):
    """Every worker has already imported psutil when its task starts."""
    wheels = [make_wheel(tmp_path, name) for name in ("tiny_package_of_test", "psutil")]

    @ray.remote(runtime_env={installer: wheels, "env_vars": cache})
    def versions():
        import importlib.metadata

        import numpy
        import psutil
        import tiny_package_of_test as tiny

        return importlib.metadata.version("psutil"), psutil.VALUE, tiny.VALUE, numpy.arange(3).sum()

    assert ray.get(versions.remote(), timeout=50) == ("1.0", 1, 1, 3)


EDITABLE_BACKEND = """
import os, zipfile

def build_editable(wheel_directory, *_others):
    name, info = "editable_of_test-1-py3-none-any.whl", "editable_of_test-1.dist-info"
    about = "Metadata-Version: 2.1\\nName: editable_of_test\\nVersion: 1"
    with zipfile.ZipFile(os.path.join(wheel_directory, name), "w") as wheel:
        wheel.writestr("editable_of_test.pth", os.getcwd())
        wheel.writestr(f"{info}/METADATA", about)
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\\nRoot-Is-Purelib: true")
        wheel.writestr(f"{info}/RECORD", "")
    return name
"""


@pytest.mark.long
def test_requirements_bring_their_files_to_a_node_that_lacks_them(tmp_path, cache, monkeypatch):
    project = tmp_path / "my project"
    (project / "reqs").mkdir(parents=True)
    monkeypatch.chdir(project)
    for version in ("1.0", "2.0"):
        make_wheel(project / "reqs" / "wheels", "pinned_of_test", version, f"VALUE = {version}")
    wheel = os.path.basename(make_wheel(project, "by_path_of_test"))
    (project / "reqs" / "pins.txt").write_text("pinned_of_test==1.0")
    lines = ["--no-index", "-f wheels", "-c pins.txt", "pinned_of_test", f"./{wheel}", "-e ."]
    (project / "reqs" / "all.txt").write_text("\n".join(lines))
    (project / "editable_of_test.py").write_text("VALUE = 3")
    (project / "backend.py").write_text(EDITABLE_BACKEND)
    (project / "pyproject.toml").write_text(
        '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]'
    )

    @ray.remote(runtime_env={"pip": "reqs/all.txt", "env_vars": cache})
    def values():
        return [__import__(f"{name}_of_test").VALUE for name in ("pinned", "by_path", "editable")]

    @ray.remote
    def call(functions):
        return ray.get(functions[0].remote())

    sent = ray.put([values])  # Serializing the function sends its files.
    monkeypatch.chdir(tmp_path)
    shutil.rmtree(project)
    assert ray.get(call.remote(sent), timeout=55) == [1.0, 1, 3]


@pytest.mark.long
def test_a_detached_actor_gets_a_wheel_that_its_node_lacks(tmp_path, cache):
    wheel = make_wheel(tmp_path, "detached_of_test")

    @ray.remote(lifetime="detached", num_cpus=1, runtime_env={"pip": [wheel], "env_vars": cache})
    class Has:
        def value(self):
            return __import__("detached_of_test").VALUE

    sent = ray.put([Has])  # Serializing the class sends its files.
    os.unlink(wheel)
    actor = ray.get(sent)[0].remote()
    assert ray.get(actor.value.remote(), timeout=50) == 1
    ray.kill(actor)


@pytest.mark.long
def test_packages_are_installed_once_for_many(tmp_path, cache):
    wheel = make_wheel(tmp_path, "another_package_of_test")

    @ray.remote(runtime_env={"pip": [wheel], "env_vars": cache})
    class Has:
        def where(self):
            import another_package_of_test as found

            return os.stat(found.__file__).st_ctime_ns, sys.prefix

    actors = [Has.remote() for _ in range(3)]
    assert len(set(ray.get([actor.where.remote() for actor in actors], timeout=50))) == 1


def test_an_installation_error_includes_the_output_of_the_installer(cache):
    packages = {"packages": ["no-such-package-of-test"], "pip_install_options": ["--no-index"]}
    env = {"pip": packages, "env_vars": cache}
    for ref in (
        look.options(runtime_env=env).remote(),
        Looks.options(runtime_env=env).remote().look.remote(),
    ):
        with pytest.raises(
            ray.exceptions.RuntimeEnvSetupError, match="No matching distribution"
        ) as caught:
            ray.get(ref, timeout=50)
        assert "no-such-package-of-test" in str(caught.value)


@pytest.mark.long
def test_packages_that_break_worker_startup_raise_a_setup_error(tmp_path, cache):
    wheel = make_wheel(tmp_path, "msgpack", text="raise RuntimeError('not for workers')")
    ref = look.options(runtime_env={"pip": [wheel], "env_vars": cache}).remote()
    with pytest.raises(ray.exceptions.RuntimeEnvSetupError, match="not for workers"):
        ray.get(ref, timeout=50)


@pytest.mark.parametrize(
    ("env", "words"),
    [
        ({"working_dir": "/not/there"}, "does not exist"),
        ({"working_dir": "s3://bucket/project.zip"}, "download it first"),
        ({"conda": "mine"}, "name the packages with pip or uv"),
        ({"worker_process_setup_hook": "set_up"}, "must have the form 'module.function'"),
        ({"worker_process_setup_hook": threading.Lock().acquire}, "can't be sent to workers"),
        ({"image_uri": "mine"}, "start nodes in that image"),
        ({"pip": "no-requirements.txt"}, "can't be read"),
        ({"my_plugin": {}}, "has no 'my_plugin'"),
    ],
)
def test_an_invalid_runtime_env_is_rejected_at_the_call_site(env, words):
    with pytest.raises(ray.exceptions.RuntimeEnvSetupError, match=words):
        look.options(runtime_env=env).remote()
