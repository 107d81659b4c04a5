"""A short run of the bank checker, with one fault of each main kind."""

import shutil
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from tests import link_modes
from tests.netns.bank.checker import Checker
from tests.netns.bank.cluster import Cluster
from tests.netns.failed_runs import keeping_logs

pytestmark = pytest.mark.no_retry


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("namespaces", "no_leaks")
def test_no_money_is_lost_or_doubled(run_folder: Path) -> None:
    folder = Path(tempfile.mkdtemp(prefix="b", dir=run_folder))
    cluster = Cluster(folder, grace_s=4.0, has_voters=True)
    # A restart of all nodes keeps two cores busy for half a minute. Beside other tests of separate
    # hosts it can take over two minutes, with workers that miss their time to start.
    checker = Checker(cluster, seed=2, rate=30.0, bound_s=240.0)
    mode = link_modes.current() or "first"
    with link_modes.applied(mode), keeping_logs(folder, "bank"), closing(checker):
        checker.open()
        checker.round("link_resets", "edit", "upgrade")
        checker.round("join", "cycle")
        checker.round("grace_partition")
        checker.round("power_cut")
        checker.round("full_stop", idle_s=1.0)
        assert checker.oracle.counts["booked"] > 100
        assert checker.oracle.counts["repeated outcomes"] > 0
        assert checker.oracle.counts["reads"] > 0
    shutil.rmtree(folder)
