"""Tests programs with the lazy imports of Python 3.15 (PEP 810).

Earlier versions ignore `__lazy_modules__` and PYTHON_LAZY_IMPORTS, and must give the same results.
"""

import pytest

pytestmark = pytest.mark.introspection

FORMS = pytest.mark.parametrize("form", ["declared", "all"])


def drive(place, text, *arguments, form="declared"):
    """Run a driver with its own node, and return its output. No process may print a warning."""
    env = {"PYTHON_LAZY_IMPORTS": "all"} if form == "all" else {}
    child = place.launch(text, *arguments, embedded=True, env=env)
    output, errors = child.communicate(timeout=100)
    assert (child.returncode, errors) == (0, "")
    return output


EVERY_KIND = """
__lazy_modules__ = ["colorsys", "fractions", "statistics", "string", "textwrap", "keyword",
                    "xml.dom.minidom", "wsgiref.util", "email.utils", "shlex", "html"]
import colorsys, html, keyword, shlex, statistics, textwrap, wsgiref.util, xml.dom.minidom
import email.utils as mail
from fractions import Fraction
from string import digits
import zray
from zray.util.executor import Executor
from zray.util.multiprocessing import Pool

@zray.remote
def task():
    tag = xml.dom.minidom.parseString("<a/>").firstChild.tagName
    return statistics.mean([1, 3]), Fraction(1, 2) * 4, tag, mail.unquote("<b>")

@zray.remote
def with_used_package():
    return wsgiref.util.is_hop_by_hop("te")

class Actor:
    def __init__(self, key=None):
        pass
    def ask(self):
        return digits[:2]

class Stepper:
    def ask(self):
        return zray.step(lambda: textwrap.dedent(" a"))

class Value:
    def ask(self):
        return colorsys.rgb_to_hsv(0, 0, 0)

seen = []
def count(word):
    seen.append(keyword.iskeyword(word))
    return len(seen)

def ask(reference):
    return zray.get(reference, timeout=60)

zray.init(num_cpus=2)
call = zray.remote(lambda function: function())
assert ask(task.remote()) == (2, 2, "a", "b")
assert wsgiref.__name__ and ask(with_used_package.remote())
assert [ask(call.remote(lambda: shlex.quote("a b"))) for _ in range(3)] == ["'a b'"] * 3
assert ask(call.remote(Value().ask)) == (0, 0, 0)
assert ask(zray.remote(Actor).remote().ask.remote()) == "01"
assert ask(zray.KeyedActors(Actor, name="keys", shards=1)[1].ask.remote()) == "01"
assert ask(zray.remote(recovery="state")(Stepper).remote().ask.remote()) == "a"
with Pool(1) as pool:
    assert [pool.apply(count, ("if",)) for _ in range(3)] == [1, 2, 3]
with Executor() as executor:
    assert executor.submit(lambda: html.escape("<")).result(60) == "&lt;"
"""


@FORMS
def test_each_kind_of_code_uses_lazy_imports(place, form):
    drive(place, EVERY_KIND, form=form)


def test_a_lazy_import_that_fails_in_the_driver_waits_for_its_use_in_the_worker(place):
    place.program("VALUE = 7", "tools.py", "only_in_workers")
    place.program("raise SystemExit('no GPU')", "exits.py")
    drive(
        place,
        """
        import os, sys, pytest, zray
        from zray.util.multiprocessing import Pool
        lazy import absent.part
        lazy import exits
        lazy import tools
        lazy from tools import VALUE
        lazy from json import nothing

        def run(choice):
            if choice == "module":
                return absent.part
            if choice == "name":
                return nothing
            if choice == "exit":
                return exits
            if choice == "tools":
                sys.path.append(FOLDER)
                return tools.VALUE, VALUE
            return "unused"

        class Actor:
            def run(self, choice):
                return run(choice)

        FOLDER = os.path.abspath("only_in_workers")
        zray.init(num_cpus=2)
        actor = zray.remote(recovery="replay")(Actor).remote()
        for remote in (zray.remote(run).remote, actor.run.remote):
            assert zray.get(remote("")) == "unused"
            assert zray.get(remote("tools")) == (7, 7)
            with pytest.raises(ModuleNotFoundError, match="absent"):
                zray.get(remote("module"))
            with pytest.raises(ImportError, match="nothing"):
                zray.get(remote("name"))
        with Pool(1) as pool:
            assert [pool.apply(run, (each,)) for each in ("", "tools", "")][1] == (7, 7)
        assert "tools" not in sys.modules
        """,
    )


def test_the_driver_imports_only_what_the_sent_code_uses(place):
    place.program("print('imported')", "loud.py")
    program = """
        import zray
        lazy import loud

        class Actor:
            def get(self):
                self.loud = 1
                return self.loud

        zray.init(num_cpus=1)
        assert zray.get(zray.remote(Actor).remote().get.remote()) == 1
        assert zray.get(zray.put(Actor())).get() == 1
        """
    assert drive(place, program) == ""


SHOP = """
__lazy_modules__ = ["markers"]
from markers import MISSING

class Shop:
    def __init__(self):
        self.item = MISSING
    def is_empty(self):
        return self.item is MISSING
"""
DURABLE = """
__lazy_modules__ = ["settings", "shop"]
import sys, zray
from settings import STEP
from shop import Shop

class Counter:
    def __init__(self):
        self.count = 0
    def add(self):
        self.count += STEP
        return self.count

if "touch" in sys.argv:
    assert STEP
zray.init(num_cpus=2)
counter = zray.remote(Counter).options(name="a", durable="counter", recovery="replay").remote()
shop = zray.remote(Shop).options(name="b", durable="shop_state", recovery="state").remote()
print(*zray.get([counter.add.remote(), shop.is_empty.remote()], timeout=60))
"""


@FORMS
def test_a_durable_actor_resumes_whichever_imports_a_run_has_resolved(place, form):
    place.program("STEP = 2", "settings.py")
    place.program("MISSING = object()", "markers.py")
    place.program(SHOP, "shop.py")
    outputs = [drive(place, DURABLE, argument, form=form) for argument in ("", "touch", "")]
    assert outputs == ["2 True\n", "4 True\n", "6 True\n"]
