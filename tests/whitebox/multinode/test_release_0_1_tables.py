"""The tests of tests/multinode/test_release_0_1_tables.py that need zray's internals."""

import pytest

from tests.multinode.test_release_0_1_tables import stored
from zray.brokers.storage.lineage_log import LineageLog
from zray.protocol.packing import unpackb
from zray.protocol.specs import TaskSpec

pytestmark = pytest.mark.mandatory

__all__ = ["stored"]  # Fixtures.


def test_a_lineage_log_has_its_task_specs_and_batches(stored):
    with LineageLog(stored / "lineage", max_bytes=1 << 26) as log:
        records = [unpackb(record) for _position, record in log.scan()]
    specs = [TaskSpec(*fields[-1]) for kind, *fields in records if kind == "class"]
    retries = {spec.name: spec.max_retries for spec in specs}
    assert retries.items() >= {("square", 7), ("count_to", 3), ("fail", 3)}
    assert any(kind == "tasks" for kind, *_fields in records)
