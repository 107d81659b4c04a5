"""Items that load code and data from files.

Successive texts of a module differ in length, because Python validates a .pyc file by the size of
its source and the second of the last change.
"""

import csv
import importlib
import importlib.machinery
import importlib.resources
import importlib.util
import inspect
import json
import pickle
import runpy
from dataclasses import dataclass
from importlib.machinery import SourceFileLoader
from pathlib import Path

from harness.items import OUTSIDE_STATE, call, item

HERE = Path(__file__).parent


def load(path):
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@item(*map(call, [1, 20, 300]), files={"candidate.py": "def score(): return -7777"}, mandatory=True)
def evaluate_candidate(score):
    path = HERE / "candidate.py"
    path.write_text(f"def score(): return {score}")
    return load(path).score()


@item(call(1), call(20), files={"experiment.py": "RATE = -7777"})
def run_config(rate):
    path = HERE / "experiment.py"
    path.write_text(f"RATE = {rate}")
    names = {}
    exec(SourceFileLoader("experiment", str(path)).get_code("experiment"), names)
    return runpy.run_path(str(path))["RATE"], names["RATE"]


@item(*map(call.deploy, [1, 20, 300, 4000]), files={"rules.py": "LIMIT = -7777"})
class RuleServer:
    def __init__(self, key):
        self.limits = []

    def deploy(self, limit):
        import rules

        (HERE / "rules.py").write_text(f"LIMIT = {limit}")
        self.limits.append(importlib.reload(rules).LIMIT)
        return self.limits


@item(call.apply(), call.apply(), files={"plugins/triple.py": "def apply(x): return 3 * x"})
class PluginHost:
    __zray_transient__ = ("plugins",)

    def __init__(self, value):
        self.value = value

    def __zray_start__(self):
        self.plugins = [load(path) for path in sorted(HERE.glob("plugins/*.py"))]

    def apply(self):
        for plugin in self.plugins:
            self.value = plugin.apply(self.value)
        return self.value


@item(
    call.push("a"),
    call.push("b"),
    files={"app/backend.py": "class Stack(list):\n    def top(self): return self[-1]\n"},
)
class LateImport:
    def __init__(self, key):
        self.stack = importlib.import_module("app.backend").Stack([key])

    def push(self, value):
        from app.backend import Stack

        self.stack.append(value)
        return self.stack, isinstance(self.stack, Stack), inspect.getsource(Stack.top)


@item(call("tea"), call("jam"), files={"prices.csv": "tea,3\njam,5\n"})
def price_beside_script(article):
    with open(Path(__file__).with_name("prices.csv"), newline="") as file:
        return dict(csv.reader(file))[article]


@item(
    *map(call, ["en.json", "xx.json", "en.json"]),
    files={"app/en.json": '{"hello": "Hello"}'},
)
def package_data(name):
    resource = importlib.resources.files("app") / name
    return resource.is_file() and json.loads(resource.read_text())


@item(*map(call.append, "abcd"), traits=[OUTSIDE_STATE], files={"1.log": "", "2.log": ""})
class AuditFile:
    def __init__(self, key):
        self.path = HERE / f"{key}.log"

    def append(self, line):
        with self.path.open("a") as file:
            print(line, file=file)
        return self.path.read_text()


@dataclass(frozen=True, slots=True)
class Weights:
    values: list


@item(call([1, 2]), call([3]))
def save_and_load(values):
    path = HERE / "weights.pickle"
    path.write_bytes(pickle.dumps(Weights(values)))
    loaded = pickle.loads(path.read_bytes())
    return loaded, isinstance(loaded, Weights)


@item(call(1), call(2))
def load_from_bundle(number):
    class BundleLoader(importlib.machinery.SourceFileLoader):
        def get_data(self, path):
            return f"VALUE = {number}".encode()

    spec = importlib.util.spec_from_loader("plugin", BundleLoader("plugin", "bundle/plugin.py"))
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module.VALUE
