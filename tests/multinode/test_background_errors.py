"""Tests the report of a failed background task whose job or worker ends in the grace period."""

import asyncio
import contextlib

import zray
from tests.printed import printed
from tests.waiting import wait_until


@zray.remote(num_cpus=0)
class Feed:
    async def fail(self, text):
        raise KeyError(text)

    async def start(self):
        self.stored = asyncio.create_task(self.fail("stored"))
        self.gathered = asyncio.gather(self.fail("gathered"))
        self.awaited = asyncio.create_task(self.fail("awaited"))

    async def pass_time(self):
        """Return after the loop's earlier timers, among which is the check of failed tasks."""
        for _ in range(3):
            await asyncio.sleep(0.06)

    async def handle(self):
        with contextlib.suppress(KeyError):
            await self.awaited


def fail_on(*resources):
    feeds = [Feed.options(resources={each: 0.1}).remote() for each in resources]
    for method in ("__ray_ready__", "start", "pass_time", "handle"):
        zray.get([getattr(each, method).remote() for each in feeds], timeout=30)
    return feeds


def counts(output):
    return [output().count(f"KeyError: {each!r}") for each in ("stored", "gathered", "awaited")]


def test_only_unawaited_errors_are_reported_when_the_job_or_the_worker_ends(cluster):
    cluster.add_node(num_cpus=1, resources={"here": 1})
    cluster.add_node(num_cpus=1, resources={"there": 1})
    with printed() as output, zray.init(cluster.address):
        _feeds = fail_on("here", "there")
    assert counts(output) == [2, 2, 0]

    with printed() as output, zray.init(cluster.address):
        zray.kill(*fail_on("there"))
        wait_until(lambda: any(counts(output)))
    assert counts(output) == [1, 1, 0]
