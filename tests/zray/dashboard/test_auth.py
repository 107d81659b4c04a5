"""Tests the dashboard's checks of the token, Host header, method and fetch metadata."""

import pytest

from zray.dashboard.auth import HEADERS, Authorizer

TOKEN = "right"
GUARD = Authorizer(TOKEN, ("localhost", "127.0.0.1", "::1"), ("/", "/page.js"))
EVERYWHERE = Authorizer(TOKEN, ("localhost", "box.example", "*"), ("/",))
SHOWN = ("authorization", f"Bearer {TOKEN}")


def refused(path="/live", *headers, method="GET", host="127.0.0.1:6390", guard=GUARD):
    found = guard.rejection(method, path, [("host", host), *headers])
    return 0 if found is None else found[0]


def test_data_needs_the_token_and_files_do_not():
    assert refused("/live", SHOWN) == 0
    assert refused("/metrics", SHOWN) == 0
    assert refused("/page.js") == 0
    assert refused("/live") == 401
    assert refused("/live", ("authorization", "Bearer wrong")) == 401
    assert refused("/live", ("authorization", "Bearer \N{SNOWMAN}")) == 401
    assert refused("/live", ("cookie", f"token={TOKEN}")) == 401
    assert refused(f"/live/{TOKEN}") == 401


@pytest.mark.parametrize(
    "host",
    [
        *("evil.example", "127.0.0.1.evil.example", "10.0.0.7:6390", ""),
        *("localhost:6390/page.js?", "localhost/page.js", "localhost:6390@evil.example", "[::1"),
    ],
)
def test_a_foreign_host_header_is_rejected_even_with_the_token(host):
    assert refused("/live", SHOWN, host=host) == 421
    assert refused("/", host=host) == 421


def test_the_port_is_ignored_and_duplicate_host_headers_are_rejected():
    for host in ("localhost:6390", "LOCALHOST", "[::1]:6390", "[::1]"):
        assert refused("/live", SHOWN, host=host) == 0
    assert refused("/live", SHOWN, ("host", "evil.example")) == 421


def test_a_wildcard_bind_accepts_any_ip_address_but_no_unknown_name():
    for host in ("10.0.0.7:6390", "[fd00::7]:6390", "box.example"):
        assert refused("/live", SHOWN, host=host, guard=EVERYWHERE) == 0
    assert refused("/live", SHOWN, host="evil.example", guard=EVERYWHERE) == 421


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS", "PATCH", "CONNECT"])
def test_only_get_and_head_are_served(method):
    assert refused("/live", SHOWN, method=method) == 405
    assert refused("/live", SHOWN, method="HEAD") == 0


def test_other_sites_may_only_link_to_the_dashboard():
    other, visit = ("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "document")
    assert refused("/", other, visit) == 0
    assert refused("/page.js", other, ("sec-fetch-dest", "script")) == 403
    assert refused("/live", other, ("sec-fetch-dest", "empty"), SHOWN) == 403
    assert refused("/live", ("sec-fetch-site", "same-site"), SHOWN) == 403


def test_the_dashboard_cannot_be_framed():
    for site in ("cross-site", "same-origin"):
        assert refused("/", ("sec-fetch-site", site), ("sec-fetch-dest", "iframe")) == 403
    assert "frame-ancestors 'none'" in HEADERS["content-security-policy"]
    assert HEADERS["x-frame-options"] == "DENY"
