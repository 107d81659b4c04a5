"""The tests of tests/cluster/test_closure_tasks.py that need zray's internals."""

import threading

import zray
from zray import remote_function
from zray.client import global_state
from zray.client.function_table import FunctionTable


def test_closures_keep_their_own_captures_and_share_one_task_class(node):
    refs = [zray.remote(lambda x, i=i: x + i).remote(1) for i in range(50)]
    assert zray.get(refs, timeout=20) == list(range(1, 51))
    classes = len(global_state.runtime().session.tasks.classes)
    refs = [zray.remote(lambda x, i=i: x - i).remote(1) for i in range(50)]
    assert zray.get(refs, timeout=20) == [1 - i for i in range(50)]
    assert len(global_state.runtime().session.tasks.classes) <= classes + 2


def test_two_threads_can_make_the_first_call_concurrently(node, monkeypatch):
    """One thread exports the closure itself, while the other exports it as a template."""
    number, refs = 5, []
    add = zray.remote(lambda x: x + number)
    export, pack = FunctionTable.export, remote_function.packed_spec
    other_sends, is_sent = threading.Event(), threading.Event()
    other = threading.Thread(target=lambda: refs.append(add.remote(1)))

    def send(runtime, function, modules):
        if function is add.__wrapped__:
            other.start()
            assert other_sends.wait(20)
        else:
            other_sends.set()
            assert is_sent.wait(20)
        return export(runtime, function, modules)

    def go_on(spec):
        if threading.current_thread() is not other:
            is_sent.set()
            other.join(20)
        return pack(spec)

    monkeypatch.setattr(FunctionTable, "export", send)
    monkeypatch.setattr(remote_function, "packed_spec", go_on)
    refs.append(add.remote(2))
    assert zray.get([*refs, add.remote(3)], timeout=20) == [6, 7, 8]
