"""Tests remote lambdas and closures that are created in a loop and share one code object."""

import pytest

import zray
from zray.errors import TaskCancelledError, TaskError


def adding(number):
    @zray.remote
    def add(value, *, more=0):
        return value + number + more

    return add


def test_closure_tasks_accept_the_usual_arguments_and_options(node):
    made = [adding(number) for number in range(4)]
    one = zray.put(1)
    assert zray.get([add.remote(one) for add in made], timeout=20) == [1, 2, 3, 4]
    assert zray.get([add.remote(one) for add in made], timeout=20) == [1, 2, 3, 4]
    assert zray.get([add.remote(1, more=10) for add in made], timeout=20) == [11, 12, 13, 14]
    assert zray.get(made[3].map([1, 2]), timeout=20) == [4, 5]
    assert zray.get(made[3].options(num_cpus=0.5).remote(1), timeout=20) == 4
    with pytest.raises(TypeError):
        made[3].remote()


def test_closures_passed_as_arguments_keep_captured_values_and_refs(node):
    call = zray.remote(lambda function, value: function(value))
    one, numbers = zray.put(1), [2, 3]
    made = [lambda x, i=i: x + i + numbers[1] + zray.get(one) for i in range(20)]
    refs = [call.remote(each, 10) for each in made]
    assert zray.get(refs, timeout=20) == [14 + i for i in range(20)]


def test_closure_tasks_capture_values_at_the_first_call(node):
    made = []
    for number in range(3):
        made.append(zray.remote(lambda: number))  # noqa: B023 - that is the point.
        made[-1].remote()
    assert zray.get([each.remote() for each in made], timeout=20) == [0, 1, 2]


def test_tracebacks_show_only_user_frames(node):
    for number in range(3):
        with pytest.raises(TaskError) as raised:
            zray.get(zray.remote(lambda n=number: 1 // (n - n)).remote(), timeout=20)
        assert "closure_tasks.py" not in str(raised.value).replace("test_closure_tasks.py", "")


def test_a_running_closure_task_can_be_cancelled(node, tmp_path):
    def sleeping(number):
        def sleep(path):
            open(path, "w").close()
            while number >= 0:
                pass

        return zray.remote(sleep)

    for number in range(2):
        begun = tmp_path / str(number)
        ref = sleeping(number).remote(str(begun))
        while not begun.exists():
            zray.wait([ref], timeout=0.01)
        zray.cancel(ref)
        with pytest.raises(TaskCancelledError):
            zray.get(ref, timeout=20)


def test_a_closure_task_sees_its_class_as_of_its_first_call(node):
    class Config:
        rate = 0

    seen = []
    for step, rate in enumerate((1, 1, 1, 2, 1, 2)):
        Config.rate = rate
        task = zray.remote(lambda step=step: Config.rate)
        seen.append(zray.get(task.remote(), timeout=20))
    assert seen == [1, 1, 1, 2, 1, 2]
