"""Tests the fields of a durable directory that have a fixed size."""

import pytest

from zray.journal import durable_directory
from zray.journal.durable_manifest import (
    MANIFEST_FILE,
    DamagedFileError,
    DirectoryManifest,
    Entry,
    label,
    pack_manifest,
)


@pytest.mark.reaches("journal.durable_manifest._LABEL_BYTES_MAX")
@pytest.mark.reaches("journal.durable_directory._READABLE_LEN_MAX")
def test_an_actor_with_long_names_fits_into_the_manifest(tmp_path):
    name = "€" * 1000
    entry = Entry(f"{durable_directory.readable(name)}.{'0' * 24}", label(name), label(name))
    (tmp_path / MANIFEST_FILE).write_bytes(pack_manifest("token", [entry]))
    with DirectoryManifest(str(tmp_path)) as manifest:
        assert list(manifest.entries()) == [Entry("_" * 64 + "." + "0" * 24, "€" * 60, "€" * 60)]


@pytest.mark.reaches("journal.durable_manifest._READS_MAX")
def test_a_block_that_stays_torn_is_reported_as_damaged(tmp_path):
    data = bytearray(pack_manifest("token", []))
    data[0] ^= 1
    (tmp_path / MANIFEST_FILE).write_bytes(data)
    with (
        DirectoryManifest(str(tmp_path)) as manifest,
        pytest.raises(DamagedFileError, match="damaged in block 0"),
    ):
        manifest.header()


@pytest.mark.reaches("journal.durable_directory._HOLDER_BYTES", 16)
def test_a_long_description_of_a_holder_keeps_its_process():
    assert durable_directory._holder_record("x" * 99 + ", process 7") == b"...xx, process 7"
