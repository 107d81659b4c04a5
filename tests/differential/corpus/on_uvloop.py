"""Items of a program that has selected uvloop."""

import asyncio

import uvloop

from app import uvloop_policy
from harness.items import LOOP_POLICY, OWN_LOOP, call, item

PRELOAD = ["app.uvloop_policy"]


async def divide(divisor, seconds=0):
    await asyncio.sleep(seconds)
    return 12 / divisor


@item(
    call.divide_all([1, 0, 3]),
    call.divide_all([0, 4]),
    restarts_on=ZeroDivisionError,
    load=lambda scale: [call.divide_all([0] * 600 * scale)],
)
class Divider:
    def __init__(self, key):
        self.batches = 0

    async def divide_all(self, divisors):
        self.batches += 1
        work = [*map(divide, divisors), divide(1, 0.1)]
        results = await asyncio.gather(*work, return_exceptions=True)
        return self.batches, results[:3]


@item(call.is_uvloop(), call.is_uvloop(), traits=[LOOP_POLICY])
class LoopType:
    def __init__(self, key):
        pass

    async def is_uvloop(self):
        return uvloop_policy.is_in_use()


@item(call.wait(), call.wait())
class Deadline:
    def __init__(self, key):
        self.missed = 0

    async def wait(self):
        try:
            async with asyncio.timeout(0.005), asyncio.TaskGroup() as group:
                group.create_task(divide(1, 3600))
        except TimeoutError:
            self.missed += 1
        return self.missed


@item(call(3), call(0), call(4), traits=[OWN_LOOP], raises=ZeroDivisionError)
def run_on_uvloop(divisor):
    return uvloop.run(divide(divisor))
