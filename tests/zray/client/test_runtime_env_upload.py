"""What of a runtime_env is sent, and under which names."""

from typing import Any, cast

import pytest

from zray.client.runtime_env_upload import upload
from zray.errors import RuntimeEnvSetupError

NOBODY = cast(Any, None)
"""No runtime: requirements are words."""


def listed(packages):
    return upload(NOBODY, {"uv": {"packages": packages}})["uv"]["packages"]


def test_requirements_come_from_a_file_as_editors_save_it(tmp_path):
    path = tmp_path / "requirements.txt"
    path.write_bytes("\ufeff# mine\r\nnumpy>=1\u00a0 # arrays\r\nurl/#sha256=1\r\n".encode())
    assert listed(str(path)) == ["numpy>=1", "url/#sha256=1"]
    path.write_text("numpy", encoding="utf-16")  # As `pip freeze >` in PowerShell saves it.
    assert listed(str(path)) == ["numpy"]
    path.write_bytes(b"# coding: latin-1\nnumpy # \xe9")
    assert listed(str(path)) == ["numpy"]
    path.write_bytes(b"numpy # \xe9")
    with pytest.raises(RuntimeEnvSetupError, match="save the file as UTF-8"):
        listed(str(path))
    with pytest.raises(RuntimeEnvSetupError, match="can't be read"):
        listed(str(tmp_path))


def test_files_that_requirements_name_are_sent_with_them(tmp_path, monkeypatch):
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
