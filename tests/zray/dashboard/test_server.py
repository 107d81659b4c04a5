"""How the page's process begins: its token, its certificate, its port.

What    serve() as the command calls it, up to where it refuses.
Never   serves, or opens a port.
"""

import pytest

pytest.importorskip("uvicorn", reason="uvicorn is not installed")
pytest.importorskip("starlette", reason="starlette is not installed")
pytest.importorskip("prometheus_client", reason="prometheus-client is not installed")

from zray import errors
from zray.dashboard.server import TOKEN_FILE, load_token, serve


def test_a_token_stays_and_an_empty_file_is_none(tmp_path):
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
def test_what_cannot_be_served_is_said_before_the_address_is(tmp_path, options, message):
    given = {"port": 0, "host": "127.0.0.1", **options}
    with pytest.raises(errors.ZrayError, match=message):
        serve(str(tmp_path), on_listening=pytest.fail, **given)
