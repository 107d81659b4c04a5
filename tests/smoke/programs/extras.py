"""Uses each extra: joblib, gymnasium, page, yaml and demo."""

import pathlib
import subprocess
import sys
import urllib.request

import gymnasium
import joblib
import numpy as np

import zray
from zray.util.gymnasium import VectorEnv
from zray.util.joblib import register

node = zray.init(address="local", num_cpus=2)

register()
with joblib.parallel_config(backend="zray", n_jobs=2):
    assert joblib.Parallel()(joblib.delayed(pow)(n, 2) for n in range(4)) == [0, 1, 4, 9]

makers = [lambda: gymnasium.make("CartPole-v1")] * 3
ours, reference = VectorEnv(makers, num_actors=2), gymnasium.vector.SyncVectorEnv(makers)
assert (ours.reset(seed=1)[0] == reference.reset(seed=1)[0]).all()
for _ in range(30):  # Long enough for an episode to end.
    actions = np.ones(3, np.int64)
    assert (ours.step(actions)[0] == reference.step(actions)[0]).all()
ours.close()

command = [sys.executable, "-m", "zray.cli", "dashboard", "--dir", node.address, "--port", "0"]
with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as page:
    try:
        url, _, token = page.stdout.readline().strip().partition("#")
        request = urllib.request.Request(
            f"{url}metrics", None, {"Authorization": f"Bearer {token}"}
        )
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(request, timeout=30) as answer:
            assert b"zray_resources" in answer.read()
    finally:
        page.terminate()
zray.shutdown()

pathlib.Path("env.yaml").write_text("env_vars: {SOURCE: yaml}")
pathlib.Path("job.py").write_text("import os; print(os.environ['SOURCE'])")
job = [sys.executable, "-m", "zray.cli", "run", "--runtime-env", "env.yaml", "job.py"]
assert subprocess.check_output(job, text=True) == "yaml\n"

demo = [sys.executable, "-m", "zray.demo", "--target", "1", "--episodes", "4", "--out", "demo"]
subprocess.run(demo, check=True, stdout=subprocess.DEVNULL)
assert list(pathlib.Path("demo").glob("*.png"))
