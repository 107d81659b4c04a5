"""A GCS backup, pickles and a lineage log that release 0.1 wrote can still be read.

release_0_1_tables_writer.py wrote the fixture with that release. Never write it with a later one.
"""

import tarfile
from pathlib import Path

import pytest

import zray
from tests.stored_data import NO_SOURCE, load_older_pickle, supply_source_here
from tests.waiting import wait_until
from zray.util import kv, state
from zray.util.placement_group import get_placement_group

pytestmark = [pytest.mark.mandatory, pytest.mark.introspection]

WRITER = Path(__file__).parents[1] / "whitebox/multinode/release_0_1_tables_writer.py"


@pytest.fixture
def stored(tmp_path):
    with tarfile.open(Path(__file__).with_name("release_0_1_tables.tar.xz")) as archive:
        # The filter argument of extractall() needs Python 3.11.4; Debian 12 has 3.11.2.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path)
    return tmp_path


@pytest.fixture
def restored(place, stored):
    place.start("--head", "--keys", "none", "--restore", str(stored / "tables.backup"))
    with zray.init(str(place.node), namespace="stored"):
        yield


@pytest.mark.quick
def test_a_backup_restores_its_values_jobs_and_placement_groups(restored):
    assert kv.get("key") == b"value"
    assert get_placement_group("group").wait(30)
    wait_until(lambda: len(state.list_jobs()) == 2, what="the stored job beside ours")
    assert zray.util.list_named_actors() == []


def test_stored_pickles_find_the_modules_that_they_name(restored, monkeypatch):
    def load(name):
        return load_older_pickle(kv.get(name, namespace="pickles"))

    with pytest.raises(zray.errors.SerializationError, match=NO_SOURCE):
        zray.get(load("function").remote(4), timeout=30)
    supply_source_here(monkeypatch, WRITER.read_text())
    assert zray.get(load("function").remote(4), timeout=30) == 16
    assert zray.get(load("actor class").remote().add.remote(2), timeout=30) == 2
    assert load("instance").x == 3
    assert load("array").tolist() == [[0, 3], [1, 4], [2, 5]]
    assert load("placement group").bundle_specs == [{"CPU": 1}]
    assert load("strategy").soft is True
    assert isinstance(load("task error"), KeyError)
    assert isinstance(load("ref"), zray.ObjectRef)
    assert [type(ref) for ref in load("dynamic returns")] == [zray.ObjectRef] * 2
    assert load("actor id").hex() in repr(load("handle"))
    with pytest.raises(zray.exceptions.ActorDiedError):  # A backup has no live actors.
        zray.get(load("method").remote(1), timeout=30)
