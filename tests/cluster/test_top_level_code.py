"""A worker imports the module of its class again, and the errors of that module's top level say so.

Each module works as a script. A web server imports it instead.
"""

import pytest

SERVER = """
import zray
try:
    import app
    print(zray.get(app.call(), timeout=60))
except zray.exceptions.ZrayError as error:
    print(error)
"""
CLASS = """
import zray

class Counter(zray.Actor):
    def __init__(self, key=None):
        pass

    def read(self):
        return 7

call = lambda: counter.read.remote()
"""
NAMED = 'counter = Counter.options(name="c", get_if_exists=True).remote()'
KEYS = 'counter = zray.KeyedActors(Counter, name="keys", shards=2)[1]'
BY_VALUE = """
import os

IMPORTER = os.getpid()  # Each process pickles the class differently.

@zray.remote
class Decorated:
    def read(self):
        return IMPORTER and Counter().read()

counter = Decorated.remote()
"""


def serve(place, module):
    place.program(module, "app.py")
    return place.drive(SERVER, env={"ZRAY_ADDRESS": "local"})


@pytest.mark.parametrize(
    "lines",
    [
        KEYS,
        f"embedded = zray.embed()\n{KEYS}",
        "counter = Counter.remote()",
        BY_VALUE,
        'counter = Counter.options(name="c", recovery="state", durable="run").remote()',
        f"{NAMED}\nzray.get(call())",
    ],
    ids=["keys", "embed", "endless chain", "chain by value", "durable", "wait"],
)
def test_the_error_says_where_the_line_belongs(place, lines):
    said = serve(place, CLASS + lines)
    assert "the top level of that module runs this line again. Move the line into a" in said
    assert 'app.py", line' in said
    assert "Call the method on self" not in said


@pytest.mark.parametrize("lines", [NAMED, 'counter = Counter.options(isolation="shared").remote()'])
def test_a_top_level_that_ends_by_itself_works(place, lines):
    assert serve(place, CLASS + lines) == "7\n"


def test_a_top_level_may_create_an_actor_of_another_class_with_the_same_name(place):
    place.program("class Counter:\n    def other(self): ...", "library.py")
    lines = """
import library
other = zray.remote(library.Counter).remote()
call = lambda: Counter.remote().read.remote()
"""
    assert serve(place, CLASS + lines) == "7\n"


def test_a_task_that_its_own_module_submits_is_reported(place):
    module = """
        import os, zray

        IMPORTER = os.getpid()  # Each process pickles the task differently.

        def helper():
            return 7

        @zray.remote
        def task():
            return IMPORTER and helper()

        call = task.remote
        first = call()
    """
    place.program(module, "app.py")
    driver = place.launch(SERVER + "input()", embedded=True)  # A result may overtake the line.
    assert "each worker of task submits it once more" in driver.stderr.readline()
    assert driver.communicate("\n", timeout=90)[0] == "7\n"
