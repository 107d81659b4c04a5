"""Journaled actors and keys in a real Jupyter kernel, whose cells run more than once."""

import pytest

from tests.cluster.kernels import kernel
from tests.house.sources import ROOT

TYPES = """
@dataclasses.dataclass(frozen=True)
class Seat:
    number: int

class Colour(enum.Enum):
    RED = 1

class SoldOut(Exception):
    pass

Row = collections.namedtuple("Row", "number")
"""
ACTORS = """
class Sales:
    def __init__(self, key=None): self.counts = {}
    def add(self, things):
        for thing in things:
            self.counts[thing] = self.counts.get(thing, 0) + 1
    def read(self): return self.counts

class Desk:
    def colour(self): return Colour.RED
    def sell(self): raise SoldOut

options = dict(recovery="state", get_if_exists=True, num_cpus=0, durable=directory)
single = zray.remote(Sales).options(name="sales", **options).remote()
desk = zray.remote(Desk).options(name="desk", **options).remote()
keyed = zray.KeyedActors(Sales, name="keys", shards=1, durable=directory, num_cpus=0)
"""
ADD = "zray.get([each.add.remote([Seat(1), Colour.RED, Row(2)]) for each in (single, keyed[0])]);"
READ = """
replies = zray.get([single.read.remote(), keyed[0].read.remote()])
[[counts.get(key) for key in (Seat(1), Colour.RED, Row(2))] for counts in replies]
"""
SELL = """
try:
    zray.get(desk.sell.remote())
except SoldOut:
    colour = zray.get(desk.colour.remote())
colour is Colour.RED
"""
RECORD_WARNINGS = """
warnings = []
logging.getLogger("zray").addFilter(lambda record: warnings.append(record.getMessage()))
"""
VERSION = """
def helper(): return {} in {{"a", "b", "c"}}
SIZE = 1
class Probe:
    limit = 1
    def __init__(self, key): pass
    def ask(self, step=1): return helper(), SIZE
warnings.clear()
probes = zray.KeyedActors(Probe, name="probes", shards=1, num_cpus=0)
warnings
"""


@pytest.fixture
def cell(tmp_path, own_nodes):
    with kernel(tmp_path, ROOT) as run:
        run("import collections, dataclasses, enum, logging, zray")
        run(f"zray.init('local', num_cpus=1); directory = {str(tmp_path / 'state')!r}")
        yield run
        run("zray.shutdown()")


def test_a_class_stays_one_class_when_its_cell_runs_again(cell):
    for count in 1, 2, 3:
        cell(TYPES + ACTORS + ADD)
        assert cell(READ) == str([[count] * 3] * 2)
        assert cell(SELL) == "True"
    cell("zray.upgrade(single, Sales); zray.upgrade(keyed, Sales)\n" + ADD)
    assert cell(READ) == str([[4] * 3] * 2)

    cell("Row = collections.namedtuple('Row', 'left right')")
    cell("zray.get(single.add.remote([Row(3, 4)]))")
    assert cell("[*zray.get(single.read.remote())][2:]") == "[Row(number=2), Row(left=3, right=4)]"


def test_keys_warn_of_an_edited_cell_but_not_of_a_repeated_one(cell):
    cell(RECORD_WARNINGS)
    for moved in "", "\n\n# A comment.\n":
        assert cell(moved + VERSION.format("'a'")) == "[]"
    assert "another version of Probe" in cell(VERSION.format("'z'"))
    cell("zray.upgrade(probes, Probe)")
    for edit in ("SIZE = 1", "SIZE = 2"), ("limit = 1", "limit = 2"), ("step=1", "step=2"):
        assert "another version of Probe" in cell(VERSION.format("'z'").replace(*edit))
    assert cell(VERSION.format("'z'")) == "[]"
