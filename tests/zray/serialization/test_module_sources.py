"""Tests the comparison of stored sources with the current files."""

import pytest

from zray.serialization.module_sources import ModuleSources
from zray.serialization.source_records import Source, code_version, stored_sources

OLD = Source("kiosk.rates", "/gone/kiosk/rates.py", b"_PRICES = {'tea': 3}")


def version_of(source):
    return code_version({}, {source.digest: source.packed})


@pytest.mark.parametrize(
    ("text", "is_same"),
    [
        (b'# In euros.\n_PRICES = {\n    "tea": 3,\n}\n', True),
        (b"_PRICES = {'tea': 5}", False),
        (b"_PRICES = {'tea': 3.0}", False),
        (b"_PRICES = {", False),
    ],
)
def test_only_a_change_of_the_syntax_tree_counts(tmp_path, monkeypatch, text, is_same):
    (tmp_path / "kiosk").mkdir()
    (tmp_path / "kiosk/__init__.py").write_text("raise SystemExit('a comparison runs no code')")
    (tmp_path / "kiosk/rates.py").write_bytes(text)
    monkeypatch.syspath_prepend(tmp_path)
    assert ModuleSources().changed([OLD]) == ([] if is_same else [OLD.name])
    assert (version_of(OLD) == version_of(Source(OLD.name, "elsewhere", text))) == is_same


def test_a_deleted_module_is_a_change():
    assert ModuleSources().changed([OLD]) == [OLD.name]


def test_the_checkpoint_decides_between_two_stored_versions():
    uncommitted, lazy = Source(OLD.name, OLD.path, b""), Source("lazy", "lazy.py", b"")
    code = {each.digest: each.packed for each in (OLD, uncommitted, lazy)} | {b"class": b"\x80"}
    assert stored_sources({OLD.name: OLD.digest}, code) == {OLD.name: OLD, "lazy": lazy}
