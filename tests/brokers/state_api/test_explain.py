"""Tests how why() explains waits for the GCS and for object fetches."""

import re
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from tests.brokers.virtual_loop import outcome
from zray.brokers.objects.types import ObjectEntry
from zray.brokers.state_api.explain import _from_entry, explain
from zray.protocol.purposes import Purpose

DRIVER = b"nodedriv"


@pytest.mark.parametrize(
    ("trouble", "unanswered", "said"),
    [
        ("of 3 nodes that have them 2 are away", 1, "pid 7 runs; this node's requests to .* away$"),
        ("of 3 nodes that have them 2 are away", 0, "pid 7 runs$"),
        ("", 1, "pid 7 runs$"),
    ],
)
def test_why_names_the_missing_voters_while_a_gcs_write_is_pending(
    trouble: str, unanswered: int, said: str
) -> None:
    session = SimpleNamespace(outage_reason=trouble, unanswered=unanswered)
    parts: Any = SimpleNamespace(
        node_id=b"nodenode",
        processes=SimpleNamespace(by_id={DRIVER: SimpleNamespace(pid=7, role="driver")}),
        process_queries=SimpleNamespace(query=AsyncMock(return_value=({DRIVER: {}}, {}))),
        cluster=SimpleNamespace(gcs=SimpleNamespace(session=session)),
    )
    [[row]] = outcome(explain(parts, {"id": DRIVER}))
    assert re.match(said, row["text"])


@pytest.mark.parametrize("purpose", Purpose)
def test_why_reports_a_fetch_for_every_purpose(purpose):
    """Regression: Purpose.GET is 0, which was mistaken for no request."""
    node = SimpleNamespace(
        cluster=None,
        objects=SimpleNamespace(ownership=SimpleNamespace(owner_node=lambda _id: b"node")),
    )
    pulled, requested = ObjectEntry(), ObjectEntry()
    pulled.pulling = requested.locating = purpose
    states = [_from_entry(node, bytes(16), entry)["state"] for entry in (pulled, requested)]
    assert states == ["FETCHED", "ASKED"]
