"""Fixtures for the tests of the GCS."""

import pytest

from zray.brokers.gcs import apply
from zray.brokers.gcs.records import LeaseSettings
from zray.protocol.limits import NODE_LEASE_S_MIN


@pytest.fixture(autouse=True)
def shortest_lease(monkeypatch):
    monkeypatch.setattr(apply, "_DEFAULT_LEASES", LeaseSettings(lease_s=NODE_LEASE_S_MIN))
