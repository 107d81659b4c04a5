"""Tests the dashboard's token file and its startup checks."""

import pytest

pytest.importorskip("uvicorn", reason="uvicorn is not installed")
pytest.importorskip("starlette", reason="starlette is not installed")
pytest.importorskip("prometheus_client", reason="prometheus-client is not installed")

from zray import errors
from zray.dashboard.server import TOKEN_FILE, load_token, serve


def test_the_token_is_reused_unless_its_file_is_empty(tmp_path):
    made = load_token(str(tmp_path))
    assert len(made) >= 32
    assert load_token(str(tmp_path)) == made
    (tmp_path / TOKEN_FILE).write_text("\n")  # A full disk leaves it empty.
    again = load_token(str(tmp_path))
    assert again not in ("", made)
    assert load_token(str(tmp_path)) == again


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"certificate": "none.crt", "key": "none.key"}, "none.crt with --key none.key can't"),
        ({"certificate": None, "key": "none.key"}, "give both"),
        ({"certificate": None, "key": None, "port": 70_000}, "up to 65535"),
    ],
)
def test_invalid_options_fail_before_the_address_is_printed(tmp_path, options, message):
    given = {"port": 0, "host": "127.0.0.1", **options}
    with pytest.raises(errors.ZrayError, match=message):
        serve(str(tmp_path), on_listening=pytest.fail, **given)
