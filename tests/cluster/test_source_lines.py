"""Tests that tracebacks, inspect and warnings in tasks show the driver's source lines.

The code comes from a script that has been deleted, or from notebook cells that have no file.
"""

import inspect
import linecache
import warnings
from types import SimpleNamespace

import pytest

import zray
from tests.cluster.nodes import Place

SCRIPT = """
    import inspect, os, zray

    class Plain:
        def size(self):
            return 3

    def reads(table):
        return table["missing"]  # the line at fault

    @zray.remote
    def fail():
        return reads({})

    @zray.remote
    class Model:
        def sources(self):
            return inspect.getsource(reads), inspect.getsource(Plain), inspect.getsource(type(self))

    zray.init()
    failed, model = fail.remote(), Model.remote()
    os.remove(__file__)
    try:
        zray.get(failed)
    except KeyError as error:
        print(error)
    print(*zray.get(model.sources.remote()))
"""

CELL = """\
def cell():
    return undefined  # in no file

class Divides:
    def __call__(self):
        return 1 / 0  # in no file either
"""


@pytest.fixture(params=["<ipython-input-3-8a5edab28263>", "/tmp/ipykernel_4242/1234567890.py"])
def cell(request: pytest.FixtureRequest) -> SimpleNamespace:
    """Run a cell as a notebook does, with its source only in linecache."""
    name = request.param
    names = {"__name__": "__main__"}
    exec(compile(CELL, name, "exec"), names)
    linecache.cache[name] = (len(CELL), None, CELL.splitlines(keepends=True), name)
    return SimpleNamespace(name=name, **names)


def test_a_script_shows_its_lines_though_its_file_is_gone(place: Place) -> None:
    place.start()
    text = place.drive(SCRIPT)
    assert 'driver0.py", line 9, in reads' in text
    assert 'return table["missing"]  # the line at fault\n' in text
    assert "def reads(table):" in text
    assert "class Plain:" in text
    assert "class Model:" in text


@pytest.mark.usefixtures("node")
def test_a_cell_of_a_notebook_shows_its_lines(cell: SimpleNamespace) -> None:
    with pytest.raises(NameError, match="# in no file") as caught:
        zray.get(zray.remote(cell.cell).remote(), timeout=20)
    assert f'File "{cell.name}", line 2, in cell' in str(caught.value)
    function = cell.cell
    source = zray.remote(lambda: inspect.getsource(function))
    assert zray.get(source.remote(), timeout=20) == "".join(CELL.splitlines(keepends=True)[:2])


@pytest.mark.usefixtures("node")
def test_code_that_is_an_argument_shows_its_lines_as_well(cell: SimpleNamespace) -> None:
    call = zray.remote(lambda function: function())
    with pytest.raises(ZeroDivisionError, match="# in no file either"):
        zray.get(call.remote(cell.Divides()), timeout=20)


@pytest.mark.usefixtures("node")
def test_a_warning_names_its_source_file() -> None:
    @zray.remote
    def warns() -> str:
        with warnings.catch_warnings(record=True) as given:
            warnings.simplefilter("always")
            warnings.warn("look here", stacklevel=1)
        return given[0].filename

    assert zray.get(warns.remote(), timeout=20) == __file__
