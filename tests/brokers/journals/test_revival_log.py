"""Tests that the warnings about revivals are logged once, in bounded memory."""

from types import SimpleNamespace

import pytest

from zray.brokers.failover.revival import Revival


@pytest.mark.reaches("brokers.failover.revival._LOGGED_MAX", 1)
def test_a_forgotten_warning_is_logged_again(caplog):
    revival = SimpleNamespace(_logged=set())
    for line in "aabca":
        Revival._log_once(revival, line)
    assert caplog.messages == [*"abca"]
