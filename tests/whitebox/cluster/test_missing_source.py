"""Tests code whose source text only an earlier cluster had, as in a stored reply."""

import pytest

import zray
from zray.serialization import sources


@pytest.mark.slow
def test_a_worker_does_not_wait_forever_for_source_text(node):
    install = zray.remote(sources.install)
    assert zray.get(install.remote("old.py", b"x" * 16, False), timeout=30) is None
