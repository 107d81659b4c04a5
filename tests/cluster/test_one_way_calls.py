"""Tests that a call whose reference nobody holds outlives the deadline of its sender's request."""

import pytest

import zray
from tests.waiting import wait_until
from zray.exceptions import DeadlineExceededError

pytestmark = pytest.mark.usefixtures("node")


@zray.remote(num_cpus=0)
class Audit:
    def __init__(self):
        self.rows = []

    def wait_for(self, gate):
        wait_until(gate.exists, 120)

    def record(self, row):
        self.rows.append(row)

    def record_nested(self, row):
        self.rows.append(zray.get(zray.remote(num_cpus=0)(lambda text: text.upper()).remote(row)))

    def read(self):
        return self.rows


@zray.remote(num_cpus=0)
class Front:
    def __init__(self, audit):
        self.audit, self.refs = audit, []

    def handle(self):
        record = self.audit.record
        record.remote("dropped")
        record.options(num_returns=0).remote("no result")
        record.options(timeout=600).remote("long timeout")
        self.audit.record_nested.remote("nested")
        briefly_held = record.remote("briefly held")
        zray.wait([briefly_held], timeout=0.01)
        del briefly_held
        record.options(timeout=0.01).remote("own timeout")
        self.refs.append(record.remote("held"))

    def outcome(self):
        return zray.get(self.refs)


@pytest.mark.slow
@pytest.mark.any_driver
def test_only_a_call_whose_reference_is_held_inherits_a_deadline(tmp_path):
    audit = Audit.remote()
    front = Front.remote(audit)
    zray.get([front.outcome.remote(), audit.read.remote()])
    audit.wait_for.remote(tmp_path / "gate")
    zray.get(front.handle.options(timeout=2).remote())
    with pytest.raises(DeadlineExceededError):
        zray.get(front.outcome.remote())
    (tmp_path / "gate").touch()
    wait_until(lambda: "briefly held" in zray.get(audit.read.remote()))
    expected = ["dropped", "no result", "long timeout", "NESTED", "briefly held"]
    assert zray.get(audit.read.remote()) == expected


@pytest.mark.slow
def test_a_one_way_call_of_a_task_outlives_its_deadline(tmp_path):
    @zray.remote
    def request(audit):
        audit.record.remote("one-way")
        zray.get(audit.record.remote("awaited"))

    audit = Audit.remote()
    zray.get([audit.read.remote(), zray.remote(lambda: None).remote()])
    audit.wait_for.remote(tmp_path / "gate")
    with pytest.raises(DeadlineExceededError):
        zray.get(request.options(timeout=2).remote(audit))
    (tmp_path / "gate").touch()
    assert wait_until(lambda: zray.get(audit.read.remote()))[0] == "one-way"
