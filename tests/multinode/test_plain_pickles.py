"""Tests refs and handles in pickles that zray did not make, where they are weak references."""

import os
import pickle
import subprocess
import sys
import threading

import cloudpickle
import pytest

import zray
from tests.waiting import wait_until
from zray import errors

pytestmark = pytest.mark.usefixtures("two_nodes")
NODES = pytest.mark.parametrize("where", [{}, {"resources": {"far": 1}}], ids=["near", "far"])
LARGE = bytes(500_000)


@zray.remote(num_cpus=0, max_concurrency=2)
class Gate:
    def __init__(self):
        self.opened = threading.Event()

    def wait(self):
        return self.opened.wait(60) and "opened"

    def open(self):
        self.opened.set()


def _read(data):
    """Return the value of a pickled ref, or call a pickled handle. Return the type of an error."""
    loaded = pickle.loads(data)
    ref = loaded if isinstance(loaded, zray.ObjectRef) else loaded.open.remote()
    try:
        return zray.get(ref, timeout=30)
    except (errors.ObjectLostError, errors.ActorDiedError) as error:
        return type(error)


read = zray.remote(num_cpus=0)(_read)


@zray.remote(num_cpus=0)
def open_and_read(data):
    gate, pending, *others = pickle.loads(data)
    gate.open.remote()
    return zray.get([pending, *others], timeout=30)


@pytest.mark.slow
@NODES
@pytest.mark.parametrize("dumps", [pickle.dumps, cloudpickle.dumps], ids=["pickle", "cloudpickle"])
def test_live_objects_and_actors_work_in_other_processes(where, dumps):
    gate = Gate.remote()
    held = (gate, gate.wait.remote(), zray.put(1), zray.put(LARGE))
    values = zray.get(open_and_read.options(**where).remote(dumps(held)), timeout=60)
    assert values == ["opened", 1, LARGE]


@NODES
@pytest.mark.parametrize("value", [1, LARGE], ids=["small", "large"])
def test_a_released_object_is_lost(where, value):
    ref = zray.put(value)
    data, object_id = pickle.dumps(ref), ref.hex()
    del ref
    pickle.dumps(zray.put(0))  # This flushes the release, which the node applies a moment later.
    wait_until(lambda: all(row["object_id"] != object_id for row in zray.state.ask("objects")))
    assert zray.get(read.options(**where).remote(data), timeout=60) is errors.ObjectLostError
    assert _read(data) is errors.ObjectLostError


@NODES
def test_a_released_actor_is_dead(where):
    gate = Gate.remote()
    data, end = pickle.dumps(gate), zray.watch(gate)
    del gate
    assert zray.get(end, timeout=60).reason == "unreferenced"
    assert zray.get(read.options(**where).remote(data), timeout=60) is errors.ActorDiedError
    assert _read(data) is errors.ActorDiedError


class SelfPickling:
    def __init__(self, ref):
        self.ref = ref

    def __reduce__(self):
        return bytes, (pickle.dumps(self.ref),)


def test_a_stored_value_keeps_a_ref_that_its_member_has_pickled():
    outer = zray.put([SelfPickling(zray.put(7))])
    pickle.dumps(zray.put(0))  # This flushes the release.
    assert zray.get(read.remote(zray.get(outer)[0]), timeout=60) == 7


def test_a_process_without_a_session_connects_to_load_a_ref(two_nodes):
    ref = zray.put(7)
    program = "import pickle, sys; print(pickle.load(sys.stdin.buffer).result())"
    output = subprocess.check_output(
        [sys.executable, "-c", program],
        input=pickle.dumps(ref),
        env={**os.environ, "ZRAY_ADDRESS": two_nodes.address},
        timeout=60,
    )
    assert output == b"7\n"


_OTHER_SESSION = """
import pickle, sys, zray

class Gate:
    def open(self): ...

with zray.init(sys.argv[1]):
    held = zray.put(1), zray.remote(num_cpus=0)(Gate).remote()
    ref, handle = map(pickle.dumps, held)
    sys.stdout.buffer.write(pickle.dumps([ref, handle]))
with zray.init("local", num_cpus=1):
    for lost in (pickle.loads(ref), pickle.loads(handle).open.remote()):
        try:
            sys.exit(f"got {zray.get(lost, timeout=30)}")
        except (zray.errors.ObjectLostError, zray.errors.ActorDiedError):
            pass
"""


@pytest.mark.slow
def test_pickles_of_an_earlier_session_give_typed_errors(two_nodes):
    command = [sys.executable, "-c", _OTHER_SESSION, two_nodes.address]
    ref, handle = pickle.loads(subprocess.check_output(command, timeout=90))
    wait_until(lambda: _read(ref) != 1)
    assert issubclass(_read(ref), errors.ObjectLostError)
    assert _read(handle) is errors.ActorDiedError
