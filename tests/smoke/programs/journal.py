"""A journaled actor recovers after its worker is killed."""

import os
import signal

import zray

zray.init(address="local", num_cpus=2)


@zray.remote(max_restarts=-1)
class Total:
    def __init__(self):
        self.value = 0

    def add(self, data):
        self.value += len(data)
        return self.value


def worker_of(actor):
    (row,) = zray.util.state.list_actors(filters=[("actor_id", "=", actor._actor_id.hex())])
    return row["pid"]


for recovery, isolation in (("replay", "process"), ("state", "process"), ("replay", "shared")):
    total = Total.options(recovery=recovery, isolation=isolation).remote()
    assert zray.get([total.add.remote(bytes(40_000)) for _ in range(100)])[-1] == 4_000_000
    os.kill(worker_of(total), signal.SIGKILL)
    assert zray.get(total.add.remote(b"!")) == 4_000_001
    zray.kill(total)
zray.shutdown()
