"""Stored timers count the time for which their machine was suspended."""

import pytest

# During a suspend, the wall clock and the boot clock go on, and the monotonic clock does not.
CLOCKS = """
    import os, time

    wall, by_id = time.time, time.clock_gettime

    def slept():
        return 3600 * os.path.exists(os.environ["RESUMED"])

    time.time = lambda: wall() + slept()
    time.clock_gettime = lambda clock: by_id(clock) + slept() * (clock == time.CLOCK_BOOTTIME)
"""
PROGRAM = """
    import os, pathlib, sys, time, zray

    class Alarm:
        def __init__(self, key):
            self.rung = []

        def set(self, me):
            for delay in (3000, 5000):
                me.ring.options(after=delay).remote(delay)

        def ring(self, delay):
            self.rung.append(delay)
            pathlib.Path(os.environ["RESUMED"]).write_text("rung")

        def read(self):
            return self.rung, os.getpid()

    zray.init(num_cpus=1)
    if sys.argv[1] == "key":
        alarm = zray.KeyedActors(Alarm, name="alarms", shards=1)[0]
    else:
        alarm = zray.remote(recovery="state", max_restarts=-1)(Alarm).remote(0)
    zray.get(alarm.set.remote(alarm))
    _, pid = zray.get(alarm.read.remote())
    (resumed := pathlib.Path(os.environ["RESUMED"])).touch()
    if sys.argv[2] == "killed":
        os.kill(pid, 9)
    deadline = time.monotonic() + 30
    while not resumed.read_text() and time.monotonic() < deadline:
        time.sleep(0.05)
    print(zray.get(alarm.read.remote())[0])
"""


@pytest.mark.parametrize("fate", ["idle", "killed"])
@pytest.mark.parametrize("kind", ["actor", "key"])
def test_a_timer_that_came_due_during_a_suspend_fires(place, kind, fate):
    site = place.program(CLOCKS, "sitecustomize.py", "site").parent
    path = ":".join(filter(None, [str(site), place.env.get("PYTHONPATH")]))
    env = {"PYTHONPATH": path, "RESUMED": str(site / "resumed"), "ZRAY_ADDRESS": "local"}
    assert place.drive(PROGRAM, kind, fate, env=env) == "[3000]\n"
