"""Tests that workers see a script's definitions and imports as the script does."""

import pytest

from tests.cluster.nodes import Place

MORE = """
class Added:
    value = 7

def read(added):
    return added.value
"""


def told(place: Place, program: str, *arguments: str) -> str:
    """Run a program with an embedded node and return its stdout."""
    child = place.launch(program, *arguments, embedded=True)
    out, err = child.communicate(timeout=40)
    assert (child.returncode, err) == (0, ""), err
    return out


def test_the_driver_can_load_a_plain_pickle_written_by_a_task(place: Place) -> None:
    program = """
    import multiprocessing, pickle, sys
    import zray

    class Model:
        def __init__(self, weight):
            self.weight = weight

    def twice(number):
        return 2 * number

    @zray.remote
    def train(path):
        with multiprocessing.get_context("fork").Pool(1) as pool:
            model = Model(pool.map(twice, [21])[0])
        with open(path, "wb") as file:
            pickle.dump((model, twice), file)

    zray.init(num_cpus=1)
    zray.get(train.remote(sys.argv[1]))
    with open(sys.argv[1], "rb") as file:
        model, function = pickle.load(file)
    print(type(model) is Model, model.weight, function is twice)
    """
    assert told(place, program, str(place.folder / "model")) == "True 42 True\n"


@pytest.mark.parametrize("change", ["sys.path.append(folder)", "sys.path.insert(0, folder)"])
def test_workers_import_from_a_directory_added_to_sys_path_after_init(
    place: Place, change: str
) -> None:
    place.program(MORE, "more.py", "later")
    program = f"""
    import sys
    import zray

    @zray.remote
    def old():
        return "old"

    zray.init(num_cpus=1)
    zray.get(old.remote())
    folder = sys.argv[1]
    {change}
    import more

    @zray.remote
    def new(added):
        return zray.get(zray.remote(more.read).remote(added))

    print(zray.get(new.remote(more.Added())), zray.get(zray.remote(more.read).remote(more.Added())))
    """
    assert told(place, program, str(place.folder / "later")) == "7 7\n"


def test_a_destructor_can_call_is_initialized_at_interpreter_exit(place: Place) -> None:
    program = """
    import zray

    class Session:
        def __del__(self):
            print(zray.is_initialized())

    zray.init(num_cpus=1)
    session = Session()
    """
    assert told(place, program) == "False\n"
