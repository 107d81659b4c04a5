"""A launch script for Ray, with its default ports, on separate hosts."""

import pytest

from tests.netns.hosts import PROJECT

TRAIN = """
import json, os, sys, ray
from ray._private.runtime_env.constants import RAY_JOB_CONFIG_JSON_ENV_VAR
assert json.loads(os.environ[RAY_JOB_CONFIG_JSON_ENV_VAR])["runtime_env"]["env_vars"]["A"] == "1"
ray.init("auto", _temp_dir="/tmp/unused", runtime_env={"env_vars": dict(os.environ)})
task = ray.remote(resources={"units": 1})(lambda: (os.uname().nodename, os.environ["A"]))
print(os.uname().nodename, *ray.get(task.remote()), sys.argv[1:])
assert ray.get(ray.remote(num_gpus=1)(lambda: os.getenv("RAY_ADDRESS")).remote()) is None
open("weights", "w").write("trained")
sys.exit(3)
"""
SERVE = """
import signal, sys, time
def save(*_):
    time.sleep(1)  # The shell exits meanwhile.
    sys.exit("saved")
signal.signal(signal.SIGTERM, save)
print("serving")
signal.pause()
"""
CLIENT = """
import asyncio, pytest, sys, zray
zray.install_as_ray()
from ray.job_submission import *
zray.init()
kept = zray.put(7)
client = JobSubmissionClient(sys.argv[1])
assert client.get_job_info("Run-1").driver_exit_code == 3
with pytest.raises(RuntimeError, match="already exists"):
    client.submit_job(entrypoint="true", submission_id="Run-1")
client.delete_job("Run-1")
pytest.raises(RuntimeError, client.get_job_status, "Run-1")
job = client.submit_job(
    entrypoint="python serve.py && echo done",
    submission_id="Run-1",
    runtime_env={"working_dir": "."},
    metadata={"team": "a"},
)
async def follow():
    async for text in client.tail_job_logs(job):
        client.stop_job(job)
asyncio.run(follow())
assert client.get_job_logs(job).split() == ["serving", "saved"], client.get_job_logs(job)
(info,) = client.list_jobs()
assert (info.status, info.metadata, zray.get(kept)) == (JobStatus.STOPPED, {"team": "a"}, 7)
"""


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_launch_script_starts_a_cluster_runs_jobs_and_stops_it(hosts):
    head, worker, laptop = map(hosts.add, ("head", "worker", "laptop"))
    for host in hosts.all:
        host.write("bin/ray", '#!/bin/sh\nexec python -P -m zray.alias "$@"')
        host.path("bin/ray").chmod(0o755)
        host.env["PATH"] = f"{PROJECT}/bin:{host.env['PATH']}"
        host.env["ZRAY_OBJECT_STORE_MEMORY"] = "256MiB"
    url = head.env["RAY_ADDRESS"] = laptop.env["RAY_ADDRESS"] = f"http://{head.address}:8265"
    head.run("ray start --head --num-gpus 8 --disable-usage-stats --dashboard-host=0.0.0.0")
    worker.install_key(head)
    node = worker.spawn(
        f"""ray start --address={head.address}:6379 --resources='{{"units": 2}}' --block"""
        f" --node-ip-address {worker.address} --node-manager-port 1301"
    )
    node.expect("A node runs")
    status = head.run("ray status")
    assert status.count("node_") == 2
    assert "8.0 GPU" in worker.run("ray status --address localhost:1301")
    assert " 0.0/8.0 GPU" in status

    assert "needs a key" in laptop.run("ray job submit -- true", check=False)
    laptop.install_key(head, "client")
    head.write("train.py", TRAIN)
    submit = laptop.spawn(
        """ray job submit --submission-id Run-1 --runtime-env-json='{"env_vars": {"A": "1"}}'"""
        " -- python3 train.py --address '${a} b'"
    )
    assert "head worker 1 ['--address', '${a} b']" in submit.wait(check=False)
    assert submit.returncode == 1
    assert head.path("weights").read_text() == "trained"
    assert "Job 'Run-1' failed" in head.run("ray job status Run-1 --address=http://127.0.0.1:8265")

    worker.write("serve.py", SERVE)
    worker.python(CLIENT, url).wait()
    worker.run("ray stop")
    node.wait()
    assert "has ended" in head.run("ray stop --force")
