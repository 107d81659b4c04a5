"""Tests workers whose runtime_env names their interpreter."""

import importlib
import os
import resource
import shutil
import sys
import sysconfig
import venv
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest

import zray
from tests.compat.test_runtime_env import make_wheel
from tests.waiting import wait_until
from zray.errors import RuntimeEnvSetupError

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def other(tmp_path_factory):
    """Return an environment that has the module `only_there`, and lacks the driver's mypy."""
    folder = tmp_path_factory.mktemp("other")
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    for each in Path(sysconfig.get_path("purelib")).iterdir():
        if each.name not in ("mypy", "__pycache__"):
            (packages / each.name).symlink_to(each)
    (packages / "only_there.py").write_text("import os\nPID = os.getpid()\n")
    return folder


@pytest.fixture(scope="module", autouse=True)
def job(own_nodes, other):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(other / "cache"))
        with zray.init(
            "local", num_cpus=2, runtime_env={"py_executable": f"{other}/bin/python -O"}
        ):
            yield


def run(function, **runtime_env):
    return zray.get(zray.remote(function).options(runtime_env=runtime_env).remote(), timeout=60)


def new_actor(**options):
    class Runner:
        def run(self, function):
            return function()

    return zray.remote(Runner).options(**options).remote()


def test_tasks_inherit_the_interpreter_and_see_only_its_packages(other):
    def look():
        return sys.prefix, sys.flags.optimize, *(bool(find_spec(n)) for n in ("only_there", "mypy"))

    assert run(lambda: zray.get(zray.remote(look).remote())) == (str(other), 1, True, False)
    assert run(look, py_executable=sys.executable)[:3] == (sys.prefix, 0, False)
    assert zray.get_runtime_context().runtime_env == {"py_executable": f"{other}/bin/python -O"}


def test_a_shared_actor_gets_the_interpreter_of_its_creator(other):
    def prefix_of_shared_actor():
        class Shared:
            def prefix(self):
                return sys.prefix

        actor = zray.remote(Shared).options(isolation="shared").remote()
        return actor, zray.get(actor.prefix.remote(), timeout=60)

    _still_alive, prefix = prefix_of_shared_actor()
    assert prefix == str(other)
    assert run(prefix_of_shared_actor, py_executable=Path(sys.executable))[1] == sys.prefix


def test_a_wrapper_in_the_working_dir_that_does_not_exec_ends_with_its_worker(other, tmp_path):
    (tmp_path / "wrap.sh").write_text(
        'export WRAPPER=$$ WORD="$1$UV_PROJECT"; shift; ulimit -n 500\n'
        f'{other}/bin/python -O "$@"\nexit $?\n'
    )
    environment = {"working_dir": tmp_path, "py_executable": "sh wrap.sh 'a b'"}
    actor = new_actor(runtime_env=environment)

    def look():
        limit, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        return os.environ["WRAPPER"], os.environ["WORD"], sys.prefix, sys.flags.optimize, limit

    wrapper, *found = zray.get(actor.run.remote(look), timeout=60)
    assert found == ["a b.", str(other), 1, 500]
    worker = psutil.Process(zray.get(actor.run.remote(os.getpid)))
    processes = [worker, *worker.children(recursive=True)]
    assert int(wrapper) in [each.pid for each in processes]
    zray.kill(actor)
    wait_until(lambda: not any(each.is_running() for each in processes))


def test_pip_and_preload_build_on_the_interpreter(tmp_path):
    make_wheel(tmp_path, "on_top")
    pip = {"packages": ["on_top"], "pip_install_options": ["--no-index", "-f", str(tmp_path)]}
    actor = new_actor(runtime_env={"pip": pip, "preload": ["only_there"]})

    def look():
        is_preloaded = os.getpid() != sys.modules["only_there"].PID
        return is_preloaded, importlib.import_module("on_top").VALUE, sys.flags.optimize

    assert zray.get(actor.run.remote(look), timeout=90) == (True, 1, 1)


def after(statement):
    """Return a command whose Python runs a statement before the script."""
    script = "sys.argv.pop(0); runpy.run_path(sys.argv[0], run_name='__main__')"
    return f'{sys.executable} -c "import runpy, sys, types; {statement}; {script}"'


BROKEN = {
    "(?s)status 127.*/no/such/python": "/no/such/python",
    "did not run the script": "true",
    "cannot import zray": f"{sys.executable} -I -S",
    "3.9, but the node runs": after("sys.version_info = types.SimpleNamespace(major=3, minor=9)"),
    "has zray 0.0.1": after("import zray; zray.__version__ = '0.0.1'"),
}


@pytest.mark.parametrize("text", BROKEN)
def test_a_command_that_starts_no_worker_raises_with_the_reason(text):
    with pytest.raises(RuntimeEnvSetupError, match=text):
        run(lambda: 1, py_executable=BROKEN[text])


def test_a_command_that_hangs_raises_after_the_setup_timeout():
    with pytest.raises(RuntimeEnvSetupError, match="setup_timeout_seconds"):
        run(lambda: 1, py_executable="sh -c 'sleep 600; :'", config={"setup_timeout_seconds": 1})


def test_a_worker_does_not_leave_the_sandbox_of_its_wrapper():
    if not shutil.which("unshare") or os.system("unshare --uts true"):
        pytest.skip("this user cannot create a namespace")
    with pytest.raises(RuntimeEnvSetupError, match="uts namespace"):
        run(lambda: 1, py_executable=f"unshare --uts --fork {sys.executable}")
