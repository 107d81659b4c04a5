"""The tests of tests/cluster/test_api_await.py that need zray's internals."""

import asyncio

import pytest

from tests.cluster.programs import double, wait_for
from tests.cluster.test_api_await import fail
from zray.client.global_state import runtime

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.any_driver]


def test_wait_returns_the_refs_themselves(tmp_path):
    async def main():
        fast, slow = double.remote(1), wait_for.remote(str(tmp_path / "go"))
        done, pending = await asyncio.wait([fast, slow], return_when=asyncio.FIRST_COMPLETED)
        assert done == {fast}
        assert pending == {slow}
        done, pending = await asyncio.wait([slow], timeout=0.01)
        assert not done
        assert not runtime().session.callbacks, "a finished wait leaves no callback"
        (tmp_path / "go").touch()
        done, pending = await asyncio.wait(pending, timeout=20)
        assert {ref.result() for ref in done} == {str(tmp_path / "go")}
        done, _ = await asyncio.wait([fail.remote()], return_when=asyncio.FIRST_EXCEPTION)
        assert isinstance(done.pop().exception(), KeyError)

    asyncio.run(main())


def test_timed_out_awaits_of_a_ref_do_not_accumulate_callbacks(tmp_path):
    ref = wait_for.remote(str(tmp_path / "go"))

    async def main():
        for _ in range(300):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(ref, 0.0001)
        assert len(runtime().session.callbacks[ref.key]) <= 65
        (tmp_path / "go").touch()
        await asyncio.wait_for(ref, 30)

    asyncio.run(main())
