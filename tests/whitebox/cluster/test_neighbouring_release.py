"""A standalone node and its local programs, when one of them has the next release."""

import json

from zray.protocol.limits import PROTOCOL_VERSION as CURRENT

COUNT = """
import sys, zray
zray.init(sys.argv[1], namespace="shop")

@zray.remote
class Counter:
    count = 0
    def add(self):
        from zray.protocol.version import in_use
        self.count += 1
        return self.count, in_use()

options = dict(name="c", lifetime="detached", get_if_exists=True, recovery="replay", durable=True)
counter = Counter.options(**options).remote()
for _ in range(int(sys.argv[2])):
    print(*zray.get(counter.add.remote()), flush=True)
    sys.stdin.readline()
"""
OBSERVE = """
import sys, zray.state
from zray.protocol.version import in_use
print(len(zray.state.ask("nodes", address=sys.argv[1])), in_use())
"""


def test_a_standalone_node_can_go_back_until_its_version_is_raised(place):
    def release(protocol):
        patch = f"""
            import zray.protocol.limits as limits
            limits.OLDEST_PROTOCOL_VERSION, limits.PROTOCOL_VERSION = {protocol - 1}, {protocol}
        """
        return {"PYTHONPATH": str(place.program(patch, "sitecustomize.py", f"v{protocol}").parent)}

    old, new, newer = map(release, range(CURRENT, CURRENT + 3))
    node = ("--dir", str(place.node))

    def restart(env):
        assert place.run("stop", *node).returncode == 0
        return place.run("start", *node, "--num-cpus", "1", env=env)

    def launch(env, calls=1):
        return place.launch(COUNT, str(place.node), str(calls), env=env)

    def count(env):
        out, err = launch(env).communicate("\n", timeout=60)
        return out.strip() or err

    for number, (on_node, of_driver) in enumerate([(old, new), (new, old), (old, old)], 1):
        assert restart(on_node).returncode == 0
        assert count(of_driver) == f"{number} {CURRENT}"
    assert "the node runs zray" in place.run("cluster-version", "--raise", *node, env=new).stderr

    assert restart(new).returncode == 0
    assert "finish the previous upgrade" in count(newer)
    driver = launch(old)
    assert driver.stdout.readline() == f"4 {CURRENT}\n"
    assert f"(pid {driver.pid}) runs zray" in place.run("cluster-version", "--raise", *node).stderr
    driver.communicate("\n", timeout=60)
    assert "cluster-version --raise" in " ".join(place.run("status", *node).stdout.split())
    report = json.loads(place.run("cluster-version", "--raise", "--json", *node).stdout)
    assert report["cluster_version"] == CURRENT + 1
    assert count(new) == f"5 {CURRENT + 1}"  # The running worker has learned of the raise.
    observer = place.launch(OBSERVE, str(place.node), env=new)
    assert observer.communicate(timeout=60)[0] == f"1 {CURRENT}\n"  # It may belong to another.

    too_old = f" {CURRENT}) cannot use the cluster version {CURRENT + 1}"
    assert too_old in count(old)
    assert too_old in " ".join(restart(old).stderr.split())
    assert restart(new).returncode == 0
    assert count(new) == f"6 {CURRENT + 1}"
    assert place.run("stop", *node).returncode == 0
