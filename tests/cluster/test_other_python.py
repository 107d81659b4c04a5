"""Stored data across a change of the node's environment or Python, and its rollback.

The fixtures have bytecode of Python 3.11. The other tests give this Python another version number,
which makes its bytecode foreign.
"""

import json
import os
import shutil
import site
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests import last_release
from tests.cluster import nodes
from tests.stored_data import LATER_PYTHON, LATER_PYTHON_IN_0_6, customize

pytestmark = pytest.mark.slow

CART = """
import sys
class Cart:
    def __init__(self, kind):
        self.count, self.rule = 0, eval("lambda: 1") if "no source" in kind else lambda: 1
    def add(self):
        import colorsys, rich
        assert colorsys.__file__.startswith(sys.base_prefix), colorsys.__file__
        assert rich.__file__.startswith(sys.prefix + "/"), rich.__file__
        self.count += self.rule()
        return self.count
"""
SHOP = f"""{CART}
import carts, zray
zray.init(sys.argv[1], namespace="shop")
def create(kind):
    options = dict(name=kind, num_cpus=0, durable="volatile" not in kind or None)
    if kind == "keys":
        return zray.KeyedActors(Cart, shards=1, **options)["ann"]
    if kind == "preload":
        options["runtime_env"] = dict(preload=["rich"])
    if kind in ("module", "script") and sys.argv[2] != "1":
        return zray.get_actor(kind)
    options |= dict(recovery="replay", lifetime="detached", get_if_exists=True)
    cls = carts.Cart if kind in ("module", "preload") else Cart
    return zray.remote(**options)(cls).remote(kind)
for kind in ("script", "keys", "module", "preload", "volatile", "no source", "volatile, no source"):
    try:
        print(zray.get(create(kind).add.remote(), timeout=40))
    except zray.exceptions.ZrayError as error:
        print("refused" if "Python 3." in str(error) else repr(error))
"""
PROGRAM = Path(__file__).with_name("other_python_program.py").read_text()
TALLY = """
import collections, os, sys, zray
def zero():
    return 0
class Tally:
    def __init__(self, key=None):
        self.counts = collections.defaultdict(lambda: 0 * 1) if key in ("ann", None) else {}
    def add(self, word):
        self.counts[word] = self.counts.get(word, 0) + 1
        return self.counts[word]
    def drop_lambda(self):
        self.counts = collections.defaultdict(zero, self.counts)
    # More methods.
zray.init("local", num_cpus=1)
keys = zray.KeyedActors(Tally, name="keys", shards=1, durable="data")
options = dict(name="single", recovery="replay", durable="data", num_cpus=0)
for tally in (keys["ann"], keys["plain"], zray.remote(**options)(Tally).remote()):
    try:
        if sys.argv[1:] == ["drop"]:
            zray.get(tally.drop_lambda.remote(), timeout=40)
        print(zray.get(tally.add.remote("word"), timeout=40))
    except zray.exceptions.ZrayError as error:
        print("refused")
        print(error, file=sys.stderr)
if sys.argv[1:] == ["fill"]:  # The rows move to the database, and the journal starts anew.
    zray.get([keys[number].add.remote(os.urandom(20_000)) for number in range(400)])
"""
SET_STATE = """def __setstate__(self, state):
        self.counts = collections.defaultdict(zero, state["counts"])"""


def counts_under(other, place, monkeypatch, *options, env=()):
    """Run the node and the program with this Python, with the other one, and with this one."""
    place.program(CART, "carts.py")
    lines, own = [], place.env
    for number, python in enumerate([sys.executable, other, sys.executable], 1):
        monkeypatch.setattr(nodes, "COMMAND", [python, nodes.COMMAND[-1]])
        place.env = own | dict(env if number == 2 else ())
        place.start(*options)
        command = [python, place.program(SHOP), place.node, str(number)]
        lines.append(" ".join(subprocess.check_output(command, env=place.env, text=True).split()))
        assert place.run("stop", "--dir", str(place.node)).returncode == 0
    return lines


@pytest.mark.parametrize("options", [[], ["--head", "--host", "127.0.0.1"]], ids=["node", "head"])
def test_a_node_of_another_python_revives_actors_or_keeps_their_state(place, monkeypatch, options):
    later = customize(place, LATER_PYTHON)
    counts = counts_under(sys.executable, place, monkeypatch, *options, env=later)
    assert counts == ["1 1 1 1 1 1 1", "2 2 2 2 2 refused refused", "3 3 3 3 3 2 2"]


def test_a_revived_actor_imports_from_the_environment_of_its_node(place, monkeypatch):
    venv.create(other := place.folder / "venv", symlinks=True)
    (packages,) = other.glob("lib/*/site-packages")
    packages.rmdir()
    packages.symlink_to(site.getsitepackages()[0])
    counts = counts_under(other / "bin/python", place, monkeypatch)
    assert counts == [" ".join(count * 7) for count in "123"]


def sold(count):
    """Return what Shop.read() of the fixtures' program returns after some sales."""
    lines = ["Line(colour='red', cents=5, tags=('new',))"]
    lines += ["Line(colour='blue', cents=6, tags=('new',))", "Pair(left=4, right=2)"]
    return [
        [10 * count, 0, 1, 9, 180],
        [f"Receipt(cents={[1, -5, *[5] * count]})", 1 + 5 * count],
        [*lines, "<Colour.RED: 1>"] * count,
        [4] * count,
        "from an object",
    ]


@pytest.mark.mandatory
@pytest.mark.parametrize("release", ["0_6", "0_7"])
def test_code_of_python_3_11_opens_without_its_files(place, release):
    """The key "b" first loads in the second run, when the journal has another script.

    Release 0.6 has dropped the first text of the script, which its older items and timers name.
    """
    place.unpack(Path(__file__).with_name(f"stored_code_{release}.tar.xz"))
    place.program("def discount(percent):\n    return None", "rules.py")
    edited = PROGRAM.replace("lambda: 0", "lambda: 100")
    earlier = place.program(PROGRAM if release == "0_6" else "", "shop.py", "earlier").parent
    paths = os.pathsep.join(filter(None, [place.env.get("PYTHONPATH"), str(earlier)]))
    assert json.loads(place.drive(edited, "read", env={"PYTHONPATH": paths})) == [sold(2)] * 3
    assert json.loads(place.drive(edited + "# An edit.", "read b")) == [sold(2)]


def test_a_backup_and_an_exported_journal_have_the_text_once(place):
    program = place.program(SHOP + "# The mark of the script.\n")
    place.program(CART + "# The mark of the module.\n", "carts.py")
    head = ("--head", "--keys", "none")
    place.start(*head)
    command = [sys.executable, program, place.node]
    subprocess.run([*command, "1"], env=place.env, check=True)
    for words in (["gcs", "backup", "tables.backup"], ["replay", "script", "--export", "exported"]):
        assert place.run(*words, "--dir", str(place.node)).returncode == 0
    assert place.run("stop", "--dir", str(place.node)).returncode == 0
    for journal in place.node.glob("*.journal"):
        assert b"The mark" not in journal.read_bytes(), "its compressed sources have the texts"
    shutil.rmtree(place.node)
    place.program("# An edit.\n" + SHOP.replace("else lambda: 1", "else lambda: 100"))
    place.program(CART.replace("else lambda: 1", "else lambda: 100"), "carts.py")
    place.env |= customize(place, LATER_PYTHON)
    replayed = place.run("replay", "exported")
    assert "count=1" in replayed.stdout, replayed.stdout + replayed.stderr
    place.start(*head, "--restore", "tables.backup")
    counts = subprocess.check_output([*command, "2"], env=place.env, text=True).split()
    assert counts[:4] == ["2"] * 4


class Upgrade:
    """Runs one program with release 0.6.0 on another Python, or with this release."""

    def __init__(self, place, programs):
        self._place, self._old_python = place, programs / "python"
        self._old_env = place.env | {
            "PYTHONPATH": customize(place, LATER_PYTHON_IN_0_6)["PYTHONPATH"].split(":")[0]
        }
        self.error = ""

    def run(self, text, *arguments, is_old=False, from_stdin=False, env=()):
        place = self._place
        script = "-" if from_stdin else place.program(text, "tally.py")
        done = subprocess.run(
            [self._old_python if is_old else sys.executable, script, *arguments],
            input=text if from_stdin else "",
            env=self._old_env if is_old else place.env | dict(env),
            cwd=place.folder,
            capture_output=True,
            text=True,
            timeout=90,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        self.error = done.stderr
        return done.stdout.split()


@pytest.fixture(scope="module")
def programs_of_0_6(tmp_path_factory):
    return last_release.install(tmp_path_factory.mktemp("release"))


@pytest.fixture
def upgrade(place, programs_of_0_6):
    return Upgrade(place, programs_of_0_6)


@pytest.mark.parametrize("is_old", [False, True], ids=["0.7", "0.6"])
def test_a_key_that_has_not_run_keeps_its_text_after_two_edits(upgrade, place, is_old):
    assert upgrade.run(TALLY, "fill", is_old=is_old) == ["1", "1", "1"]
    for count in ("2", "3"):
        edited = f"# Edit {count}.\n" + TALLY.replace("0 * 1", "7").replace('keys["ann"], ', "")
        assert upgrade.run(edited, "fill") == [count, count]
    later = {} if is_old else customize(place, LATER_PYTHON, "later")
    # The single actor has the same text, and would give it to the GCS.
    only_keys = TALLY.replace("0 * 1", "8").replace(", zray.remote(**options)(Tally).remote()", "")
    assert upgrade.run(only_keys, env=later) == ["2", "4"]


def test_the_remedy_with_the_earlier_file_works(upgrade, place):
    """The key has not run since an edit, so 0.6.0 has dropped the text that it names."""
    assert upgrade.run(TALLY, is_old=True) == ["1", "1", "1"]
    edited = TALLY.replace("# More", "# Other")
    assert upgrade.run(edited.replace('keys["ann"], ', ""), is_old=True) == ["2", "2"]
    assert upgrade.run(edited) == ["refused", "3", "3"]
    for part in ("Tally('ann')", str(place.folder / "tally.py"), "a directory of PYTHONPATH"):
        assert part in upgrade.error
    earlier = place.program(TALLY, "tally.py", "earlier").parent
    paths = os.pathsep.join(filter(None, [place.env.get("PYTHONPATH"), str(earlier)]))
    assert upgrade.run(edited, env={"PYTHONPATH": paths}) == ["2", "4", "4"]
    assert upgrade.run(edited) == ["3", "5", "5"]


def test_the_remedy_with_the_earlier_python_works_after_a_refusal(upgrade):
    assert upgrade.run(TALLY, is_old=True, from_stdin=True) == ["1", "1", "1"]
    assert upgrade.run(TALLY) == ["refused", "2", "refused"]
    for part in ("Tally('ann')", "<stdin>", "once more on Python 3.99", "0.6.0"):
        assert part in upgrade.error
    assert upgrade.run(TALLY, "drop", is_old=True) == ["2", "3", "2"]
    assert upgrade.run(TALLY) == ["3", "4", "3"]


def test_the_remedy_with_setstate_works(upgrade):
    assert upgrade.run(TALLY, is_old=True, from_stdin=True) == ["1", "1", "1"]
    assert upgrade.run(TALLY) == ["refused", "2", "refused"]
    assert "__setstate__" in upgrade.error
    assert upgrade.run(TALLY.replace("# More methods.", SET_STATE)) == ["2", "3", "2"]
    assert upgrade.run(TALLY) == ["3", "4", "3"]


def test_a_lambda_that_0_6_has_stored_with_the_hash_of_its_edit_is_refused(upgrade):
    assert upgrade.run(TALLY, is_old=True) == ["1", "1", "1"]
    edited = TALLY.replace("0 * 1", "0 + 1")
    assert upgrade.run(edited, is_old=True) == ["2", "2", "2"]
    assert upgrade.run(edited) == ["refused", "3", "refused"]
    assert "has other code" in upgrade.error


def test_an_interrupted_call_repeats_its_step_with_a_lambda_from_the_record(place):
    """The fixture of Python 3.11 has a hash of that lambda's bytecode."""
    place.unpack(Path(__file__).with_name("stored_code_open_call.tar.xz"))
    program = Path(__file__).with_name("other_python_open_call.py").read_text()
    assert place.drive(program, "read") == "['write', 'write'] 1\n"
