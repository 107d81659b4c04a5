"""A node deletes the files that a detached job has written, after the job's record."""

import pytest

from tests.cluster.nodes import Place
from tests.waiting import wait_until
from zray.jobs.table import JobTable
from zray.launch.admin_client import AdminClient


@pytest.mark.long
def test_the_files_of_a_job_go_with_its_record(place: Place) -> None:
    place.start()
    (place.node / "jobs/mine").mkdir(parents=True)
    folder = place.program("open('result', 'w').close()", "main.py", "job").parent
    submit = ("run", "--detach", "--working-dir", str(folder), "main.py")
    deleted, kept = (place.run(*submit).stdout.strip() for _ in range(2))
    for job_id in (deleted, kept):
        assert place.run("wait", job_id).returncode == 0
        assert (place.node / "jobs" / job_id / "result").exists()
    with AdminClient(str(place.node)) as client:
        JobTable(client.request).delete(deleted)
    wait_until(lambda: {each.name for each in (place.node / "jobs").iterdir()} == {kept, "mine"})


DURABLE = """
import sys, zray

class Count:
    def read(self): return 0

options = zray.remote(Count).options(name="count", recovery="state", durable=sys.argv[1])
zray.get(options.remote().read.remote())
"""


def test_a_job_refuses_a_durable_directory_among_its_temporary_files(place: Place) -> None:
    place.start()
    folder = place.program(DURABLE, "main.py", "job").parent
    for directory in f"{folder}/data", "data":
        job = place.run("run", "--detach", "--working-dir", str(folder), "main.py", directory)
        assert (place.run("wait", job.stdout.strip()).returncode == 0) == (directory != "data")
    log = place.run("logs", "--job", job.stdout.strip()).stdout
    assert "DurabilityError: durable='data' cannot be used: it is in a temporary copy" in log
