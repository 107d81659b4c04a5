"""Detached jobs through reboots."""

import json
import re

import pytest

TRAIN = """
import os, signal, zray
from zray.util import kv
zray.init()
run = len(kv.keys("run")) + 1
kv.put(f"run{run}", b"")
print("run", run, zray.get(zray.remote(lambda: open(os.environ["FILE"]).read()).remote()))
signal.pause()
"""


@pytest.mark.long
@pytest.mark.timeout(240)
def test_failovers_and_reboots_of_the_cluster_draw_on_the_same_retries(hosts):
    head, worker = hosts.add("head"), hosts.add("worker")
    head.start_head("--lease-s", "2")
    worker.join(head)
    worker.write("train.py", TRAIN)
    worker.write("data", "uploaded")
    job = worker.run("zray-node run --detach --retries 2 --env FILE=data train.py")
    laptop = hosts.add("laptop")
    laptop.connect(head)
    logs = laptop.spawn(f"zray-node logs --job {job} --follow")
    logs.expect("run 1 uploaded")
    worker.power_off()
    logs.expect("run 2 uploaded", 60)
    head.reboot()
    head.start_head()
    logs.expect("run 3 uploaded", 60)
    head.reboot()
    head.start_head()
    assert re.findall(r"run (\d)", logs.wait()) == ["1", "2", "3"]
    record = json.loads(head.run(f"zray-node wait {job} --json", check=False))
    assert (record["state"], record["attempts"]) == ("failed", 3)
