"""Tests that a node and its GCS detect, report and recover from corrupted tables."""

from pathlib import Path

import pytest

from tests.cluster.nodes import Place
from tests.tiers import sweep

PUT = """
import zray
from zray.util import kv
zray.init()
for number in range(50):
    kv.put(f"key-{number}", b"value %d " % number * 20)
"""
COUNT = """
import zray
from zray.util import kv
zray.init()
print([number for number in range(50) if kv.get(f"key-{number}") != b"value %d " % number * 20])
"""


@pytest.mark.parametrize(
    ("tables", "options"),
    sweep([("gcs", ()), ("cluster-gcs", ("--head",))], in_ci=1, rows=True),
    ids=["alone", "head"],
)
def test_a_corrupt_value_is_rejected_and_the_next_start_salvages_all_others(
    place: Place, tables: str, options: tuple[str, ...]
) -> None:
    place.start(*options)
    place.drive(PUT)
    place.run("stop", "--dir", str(place.node))
    data = place.node / tables / "data.mdb"
    content = data.read_bytes()
    assert b"value 42 value 42" in content
    data.write_bytes(content.replace(b"value 42 value 42", b"value 42 VALUE 42"))

    place.start(*options)
    refused = place.launch(COUNT)
    _out, said = refused.communicate(timeout=60)
    assert "fails its checksum" in said
    place.run("stop", "--dir", str(place.node))

    place.start(*options)
    assert place.drive(COUNT).split("\n")[-2] == "[42]"
    aside = Path(f"{place.node / tables}.damaged-1")
    assert b"VALUE 42" in (aside / "data.mdb").read_bytes()
    assert str(aside) in (place.node / "node.log").read_text()
