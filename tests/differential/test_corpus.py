"""Each item of corpus/ gives the results of plain Python, prints nothing and has a linear cost."""

import ast
import importlib.util
import zlib
from contextlib import closing
from dataclasses import dataclass
from functools import cache

import pytest

from tests.differential.corpus_runner import CORPUS, ProgramCache, compare

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(600)]

SETTINGS = [("node", "script"), ("cluster", "module"), ("node", "module"), ("cluster", "script")]
_IN_BOTH_FORMS = ("task/none", "pool/none")
"""These cells depend most on how the code travels, so they run in the first two settings."""


@dataclass(frozen=True)
class Case:
    subject: str
    name: str
    place: str
    form: str

    def __str__(self):
        return f"{self.subject}-{self.name}-{self.place}-{self.form}"

    def share_of(self, cells):
        """Deal the cells to the settings round-robin, and return those of this setting."""
        index = SETTINGS.index((self.place, self.form))
        first = (index + zlib.crc32(self.name.encode())) % len(SETTINGS)
        dealt = [cell for cell in cells if cell not in _IN_BOTH_FORMS][first :: len(SETTINGS)]
        return [cell for cell in cells if cell in dealt or (cell in _IN_BOTH_FORMS and index < 2)]


@cache
def _items_of(path):
    """Return the option names of each item. An import would load torch at each collection."""
    return {
        node.name: {keyword.arg for keyword in decorator.keywords}
        for node in ast.parse(path.read_text()).body
        for decorator in getattr(node, "decorator_list", ())
        if isinstance(decorator, ast.Call) and ast.unparse(decorator.func) == "item"
    }


def _cases(settings, option=None):
    return [
        pytest.param(
            Case(path.stem, name, *setting),
            marks=[pytest.mark.mandatory] if "mandatory" in options else [],
        )
        for path in sorted(CORPUS.glob("*.py"))
        for setting in settings
        for name, options in _items_of(path).items()
        if option is None or option in options
    ]


@pytest.fixture(scope="module")
def oracles():
    with closing(ProgramCache()) as programs:
        yield programs


@pytest.fixture(scope="module")
def drivers(addresses):
    with closing(ProgramCache()) as programs:
        yield programs


@pytest.fixture
def driver(case, drivers, addresses):
    if case.subject == "tensors" and not importlib.util.find_spec("torch"):
        pytest.skip("torch is not installed")
    return drivers.get(case.subject, case.form, addresses[case.place])


@pytest.mark.parametrize("case", _cases(SETTINGS), ids=str)
def test_an_item_matches_plain_python(case, driver, oracles, pytestconfig):
    oracle = oracles.get(case.subject, "script")
    cells = oracle.ask("cells", case.name)
    if not pytestconfig.getoption("--every-combination"):
        cells = case.share_of(cells)
    batches = oracle.ask("expect", case.name, cells)
    assert not oracle.new_output(), "the item prints in plain Python"
    if problems := [line for batch in batches for line in compare(driver, case.name, batch)]:
        pytest.fail("\n".join(problems), pytrace=False)


@pytest.mark.parametrize("case", _cases(SETTINGS[:2], "load"), ids=str)
def test_the_cost_of_an_item_is_linear(case, driver, pytestconfig):
    kinds = driver.ask("kinds_of", case.name)
    if not pytestconfig.getoption("--every-combination"):
        kinds = kinds[SETTINGS.index((case.place, case.form)) :: 2]
    reports, output = driver.ask("superlinear_costs", case.name, kinds), driver.new_output()
    if reports or output:
        pytest.fail("\n".join([*reports, output[:2000]]), pytrace=False)
