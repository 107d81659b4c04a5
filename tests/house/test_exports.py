"""Tests the names that `import zray` exports, and the cost of the import."""

import inspect
import json
import pickle
import pkgutil
import pydoc
import re
import subprocess
import sys

import pytest

from tests.house.sources import ROOT, report

IMPORT_S_MAX = 0.1
RUNS = 5
# Each of these takes longer to import than zray, and a broker or --help should not pay for them.
LAZY = (
    *("asyncio", "cloudpickle", "concurrent.futures", "lmdb", "multiprocessing", "numpy"),
    *("greenlet", "msgspec", "pathspec", "psutil", "rich", "typer", "zmq"),
)


def run(code: str) -> str:
    """Run ``code`` in a fresh interpreter and return what it printed."""
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_every_exported_name_exists_and_is_listed_once():
    import zray

    assert list(zray.__all__) == sorted(set(zray.__all__)), "keep __all__ sorted, each name once"
    missing = [name for name in zray.__all__ if getattr(zray, name, None) is None]
    assert not missing, report(missing)
    unlisted = set(zray.__all__) - set(dir(zray))
    assert not unlisted, f"dir(zray) lacks {unlisted}: completion in a shell would not offer them"


def test_an_unknown_name_is_an_attribute_error():
    import zray

    with pytest.raises(AttributeError, match="no_such_name"):
        zray.no_such_name


def test_a_wrong_name_points_to_the_module_that_has_it():
    import zray
    from scripts.docs_api import PARTS

    documented = {name for part in PARTS for name in part.names}
    listed = {name for names in zray._NAMES_IN.values() for name in names.split()}
    for name in {*documented, *listed, "GetTimeoutError", "collective"}:
        if not hasattr(zray, name):
            with pytest.raises(AttributeError, match=rf"it is zray\.[\w.]+\.{name}$") as raised:
                getattr(zray, name)
            assert pkgutil.resolve_name(str(raised.value).split()[-1])
    with pytest.raises(AttributeError, match=r"it is zray\.util\.queue\.Queue$"):
        zray.util.Queue


def test_every_public_function_class_and_method_has_a_signature_and_help():
    """inspect.signature() evaluates annotations, and fails on a name under TYPE_CHECKING."""
    import zray
    from scripts.docs_api import PARTS

    names = {f"{part.module}:{name}" for part in PARTS for name in part.names}
    names |= {f"zray:{name}" for name in zray.__all__}
    names |= {f"zray.{at}:{name}" for at, text in zray._NAMES_IN.items() for name in text.split()}
    problems = []
    for name in sorted(names):
        if not callable(value := pkgutil.resolve_name(name)):
            continue
        assert pydoc.render_doc(value)
        members = inspect.getmembers(value) if isinstance(value, type) else [("", value)]
        for member, function in members:
            is_private = member.startswith("_") and not member.endswith("__")
            if (inspect.isfunction(function) or inspect.ismethod(function)) and not is_private:
                try:
                    inspect.signature(function)
                except NameError as error:
                    problems.append(f"{name} {member}: {error}. Import that name, or quote it")
    assert not problems, report(problems)


def test_python_adds_no_guess_to_the_advice_for_a_wrong_name():
    command = [sys.executable, "-c", "import zray; zray.batch"]
    said = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stderr
    assert said.endswith("has no batch: use @zray.method(batch_size=...)\n")


def test_the_version_matches_pyproject():
    import zray

    project = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    result = re.search(r'^version = "(.+)"$', project, re.MULTILINE)
    assert result is not None
    assert zray.__version__ == result[1]


def test_importing_zray_takes_less_than_a_tenth_of_a_second():
    """The CPU time of the best of five runs counts, so other load on the machine does not."""
    code = "import time; t = time.process_time(); import zray; print(time.process_time() - t)"
    seconds = min(float(run(code)) for _ in range(RUNS))
    assert seconds < IMPORT_S_MAX, f"import zray took {seconds:.3f} s"


def test_importing_zray_loads_no_heavy_library():
    code = "import json, sys, zray; print(json.dumps(sorted(sys.modules)))"
    loaded = set(json.loads(run(code)))
    heavy = [name for name in LAZY if name in loaded]
    assert not heavy, f"import zray loads {heavy}"


def test_the_loaders_of_old_pickles_are_imported_only_by_such_a_pickle():
    code = "import sys, zray.actors.worker_loop, zray.keyed_actors; print(*sys.modules)"
    assert not {"zray.compat.legacy_pickles", "zray.compat.legacy_handles"} & {*run(code).split()}


def test_every_name_that_a_stored_pickle_can_contain_still_loads():
    """Journals, lineage logs and backups outlive a release, and their pickles use these names."""
    problems = []
    for line in (ROOT / "tests/house/stored_names.txt").read_text().split():
        module, name = line.split(":")
        try:
            pickle.loads(f"c{module}\n{name}\n.".encode())
        except (ImportError, AttributeError) as error:
            problems.append(f"{line}: {error}")
    assert not problems, report(problems)


@pytest.mark.parametrize("package", ["brokers", "actors"])
def test_brokers_and_actors_cannot_be_imported_as_top_level_packages(package: str):
    code = f"import {package}"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode != 0
    assert f"import zray.{package}" in done.stderr
