"""The tests of tests/cluster/test_task_names.py that need zray's internals."""

from typing import Any

import pytest

import zray
from tests.cluster.test_task_names import TIMEOUT_S, told
from zray.actors.methods.instance import METHOD_CACHE_MAX
from zray.client import global_state

pytestmark = pytest.mark.usefixtures("node")


def test_thousands_of_task_names_share_one_task_class() -> None:
    classes = global_state.runtime().session.tasks.classes
    before = len(classes)
    found = zray.get([told.options(name=f"task {i}").remote(i) for i in range(3000)])
    assert found == [(f"task {i}", (i,), {}) for i in range(3000)]
    assert len(classes) <= before + 1


@zray.remote
class Named:
    async def name(self) -> Any:
        return zray.get_runtime_context().get_task_name()

    def methods_kept(self) -> int:
        import gc

        return sum(type(each).__name__ == "Method" for each in gc.get_objects())


def test_an_actors_cache_of_call_names_is_bounded() -> None:
    actor = Named.options(max_concurrency=2).remote()
    names = [f"call {i}" for i in range(3 * METHOD_CACHE_MAX)]
    refs = [actor.name.options(name=name).remote() for name in names]
    assert zray.get(refs, timeout=TIMEOUT_S) == names
    assert zray.get(actor.methods_kept.remote(), timeout=TIMEOUT_S) <= METHOD_CACHE_MAX + 2
