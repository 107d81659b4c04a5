"""Tests how the requirements of a runtime_env are read before they are uploaded."""

from unittest.mock import MagicMock

import pytest

from zray.client.runtime_env_upload import upload
from zray.errors import RuntimeEnvSetupError

NOBODY = MagicMock()
"""No runtime is needed, because these requirements upload no files."""


def listed(packages):
    return upload(NOBODY, {"uv": {"packages": packages}})["uv"]["packages"]


def test_a_requirements_file_may_use_common_encodings(tmp_path):
    path = tmp_path / "requirements.txt"
    path.write_bytes("\ufeff# mine\r\nnumpy>=1\u00a0 # arrays\r\nurl/#sha256=1\r\n".encode())
    assert listed(str(path)) == ["numpy>=1", "url/#sha256=1"]
    path.write_text("numpy", encoding="utf-16")  # PowerShell's `pip freeze >` writes UTF-16.
    assert listed(str(path)) == ["numpy"]
    path.write_bytes(b"# coding: latin-1\nnumpy # \xe9")
    assert listed(str(path)) == ["numpy"]
    path.write_bytes(b"numpy # \xe9")
    with pytest.raises(RuntimeEnvSetupError, match="save the file as UTF-8"):
        listed(str(path))
    with pytest.raises(RuntimeEnvSetupError, match="can't be read"):
        listed(str(tmp_path))


def test_included_requirements_files_are_expanded(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "more").mkdir()
    (tmp_path / "all.txt").write_text(
        "one\n-r more/base.txt  # and these\nfour\n", encoding="utf-8"
    )
    (tmp_path / "more" / "base.txt").write_text("two\n--requirement=last.txt", encoding="utf-8")
    (tmp_path / "more" / "last.txt").write_text("three", encoding="utf-8")
    assert listed("all.txt") == ["one", "two", "three", "four"]
    assert listed(["zero", "-r all.txt"]) == ["zero", "one", "two", "three", "four"]
    (tmp_path / "more" / "last.txt").write_text("-r base.txt", encoding="utf-8")
    with pytest.raises(RuntimeEnvSetupError, match="it includes itself"):
        listed("all.txt")
