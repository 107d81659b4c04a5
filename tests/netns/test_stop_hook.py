"""The exit of a program runs the __zray_stop__ of durable actors on a distant host."""

import pytest

pytestmark = pytest.mark.timeout(240)

PROGRAM = """
    import asyncio, os, zray

    class Writer:
        __zray_transient__ = ["rows", "gate"]

        def __init__(self, _key=None):
            self.written = []

        def __zray_start__(self):
            self.rows, self.gate = asyncio.Queue(), asyncio.Event()
            self.task = asyncio.create_task(self.write())

        async def write(self):
            await self.gate.wait()
            while True:
                self.written.append(await self.rows.get())
                self.rows.task_done()

        async def add(self):
            self.rows.put_nowait("row")
            return len(self.written)

        async def __zray_stop__(self):
            self.gate.set()
            await self.rows.join()

    @zray.remote(num_cpus=0, resources={"far": 1})
    class Supervisor:
        def add(self):
            stored = {"durable": os.path.expanduser("~/rows"), "num_cpus": 0}
            self.writers = [
                zray.remote(Writer).options(name="one", recovery="state", **stored).remote(),
                zray.KeyedActors(Writer, name="keys", shards=1, **stored)["a"],
                zray.ActorGroup(Writer, 1, name="group", recovery="state", **stored),
            ]
            return zray.get([each.add.remote() for each in self.writers])

    zray.init(namespace="rows")
    supervisor = Supervisor.remote()
    print(zray.get(supervisor.add.remote()))
"""


def test_the_actors_of_a_supervisor_lose_no_accepted_row(hosts):
    head, far, laptop = hosts.add("head"), hosts.add("far", rtt_ms=40), hosts.add("laptop")
    head.start_head()
    far.join(head)
    laptop.connect(head)
    for count, host in enumerate((head, laptop, head)):
        assert host.python(PROGRAM).wait(timeout_s=120) == str([count] * 3)
