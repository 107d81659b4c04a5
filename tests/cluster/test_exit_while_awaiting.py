"""Tests that a program with pending awaits exits promptly and prints nothing on stderr."""

import pytest

from tests.cluster.nodes import Place

HEAD = """
import asyncio, concurrent.futures, threading, time
import zray

zray.init(num_cpus=1)

@zray.remote
def sleep(seconds):
    time.sleep(seconds)

@zray.remote
def items():
    time.sleep(60)
    yield 1

ref = sleep.remote(60)
"""
ENDS = {
    "a pending future": "future = ref.future()",
    "a callback that looks": "ref.future().add_done_callback(lambda future: future.result())",
    "a future after one that was done": """
zray.get(sleep.options(num_cpus=0).remote(0))
sleep.options(num_cpus=0).remote(0).future().result(20)
future = ref.future()
""",
    "a future of a second session": """
future = ref.future()
zray.shutdown()
zray.init(num_cpus=1)
sleep.remote(60).future().add_done_callback(lambda future: future.result())
""",
    "a daemon thread that waits": """
threading.Thread(target=ref.future().result, daemon=True).start()
threading.Thread(target=zray.get, args=(ref,), daemon=True).start()
""",
    "a future wrapped for a loop": """
async def main():
    asyncio.wrap_future(ref.future())

asyncio.run(main())
""",
    "a cancelled await": """
async def main():
    for awaited in (ref, sleep.map([60, 60])):
        try:
            await asyncio.wait_for(awaited, 0.1)
        except TimeoutError:
            pass

asyncio.run(main())
""",
    "a cancelled loop over a generator": """
async def main():
    async def each():
        async for _ in items.remote():
            pass

    try:
        await asyncio.wait_for(each(), 0.1)
    except TimeoutError:
        pass

asyncio.run(main())
time.sleep(0.3)
""",
    "a task of a loop that nobody awaits": """
async def main():
    asyncio.ensure_future(ref)
    asyncio.gather(ref, return_exceptions=True)

asyncio.run(main())
""",
}


@pytest.mark.parametrize("end", ENDS)
def test_a_program_exits_cleanly_with_a_pending_await(place: Place, end: str) -> None:
    child = place.launch(HEAD + ENDS[end], embedded=True)
    out, err = child.communicate(timeout=25)
    assert (out, err, child.returncode) == ("", "", 0)


def test_a_future_that_is_pending_at_shutdown_gets_an_error(place: Place) -> None:
    text = """
future = ref.future()
future.add_done_callback(lambda future: print("called"))
zray.shutdown()
print(type(future.exception(5)).__name__)
"""
    child = place.launch(HEAD + text, embedded=True)
    out, err = child.communicate(timeout=25)
    assert (sorted(out.split()), err) == (["NotInitializedError", "called"], "")
