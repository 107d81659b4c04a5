"""Tests of revival that read or change the manifests of journals."""

import shutil
from pathlib import Path

import pytest

from tests.cluster.nodes import Place
from tests.multinode.test_revival import (
    ON_SLOT,
    REPLICATED,
    SLOT,
    add,
    create,
    join,
    journals,
    kill,
    problems,
    stop,
    why_missing,
)
from tests.multinode.test_voters import start
from tests.waiting import wait_until
from zray.journal.journal_store import pack_manifest, unpack_manifest
from zray.protocol.journal_records import Manifest

pytestmark = pytest.mark.timeout(150)


def test_an_unsynced_journal_is_kept_but_not_resumed_after_a_reboot(place: Place) -> None:
    node = start(place, "a")
    create(node)
    stop(place, node)
    (path,) = Path(node["directory"]).glob("*.manifest")
    catalog, record = unpack_manifest(path.read_bytes())
    holders = tuple(each._replace(boot_id=b"an earlier boot") for each in record.holders)
    path.write_bytes(pack_manifest(Manifest(catalog, record._replace(holders=holders))))
    node = start(place, "a")
    assert "rebooted" in why_missing(node)
    assert "rebooted" in problems(place, node)
    wait_until(lambda: "rebooted" in Path(node["directory"], "node.log").read_text())
    assert journals(node)


@pytest.mark.short_lease
def test_a_running_actor_is_recorded_again_after_the_gcs_has_lost_its_tables(place: Place) -> None:
    options = ("--keys", "none")
    head = start(place, "head", "--head", *options)
    one, two = (join(place, name, head, *options, *SLOT) for name in ("one", "two"))
    create(one, **REPLICATED, **ON_SLOT)
    (manifest,) = Path(one["directory"]).glob("*.manifest")
    before = unpack_manifest(manifest.read_bytes()).catalog_id
    kill(place, head)
    shutil.rmtree(Path(head["directory"], "cluster-gcs"))
    head = start(place, "head", "--head", *options)
    wait_until(lambda: unpack_manifest(manifest.read_bytes()).catalog_id != before, 20)
    assert add(one) == 4
    kill(place, head, one, two)
    head = start(place, "head", "--head", *options)
    assert add(join(place, "one", head, *options, *SLOT)) == 5
