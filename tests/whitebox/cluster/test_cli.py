"""The tests of tests/cluster/test_cli.py that need zray's internals."""

import json

from tests.cluster.nodes import Place, line_of
from tests.cluster.test_cli import BUSY

STOP_AND_LOOK = """
    import json, sys
    import psutil
    from zray.cli import nodes
    from zray.host import node_directory

    where, pids = sys.argv[1], [int(pid) for pid in sys.argv[2:]]

    def lives(pid):
        try:
            return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return False

    nodes.stop(where, force=False, as_json=True)
    print(json.dumps([node_directory.running_pid(where), list(filter(lives, pids))]))
"""


def test_stop_returns_only_after_all_processes_have_exited_and_the_directory_is_free(
    place: Place,
) -> None:
    """The check runs in stop's own process, because starting another would hide the race."""
    place.start()
    driver = place.launch(BUSY)
    assert line_of(driver) == "ready"
    pids = [str(process.pid) for process in place.processes()]
    assert len(pids) >= 4
    told = place.drive(STOP_AND_LOOK, str(place.node), *pids)
    assert json.loads(told.splitlines()[-1]) == [None, []]
    assert place.start()["pid"] not in map(int, pids)
