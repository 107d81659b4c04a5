"""Tests the links between durable directories, and the file that has them."""

import os
import shutil

import pytest

from zray.journal import durable_directory, durable_hints
from zray.journal.durable_hints import HINTS_FILE, ON_DEMAND

FORMAT_1 = b"""
[1, "link", ["../shows", "0123456789abcdef0123456789abcdef"]]
[1, "on demand", "ledger \\u00e9"]"""
"""A stored file, which every later release must read. Never change it."""


def prepare(path):
    return durable_directory.prepare(str(path), "", "")


def linked(spec):
    return [os.path.basename(each.directory) for each in durable_hints.linked(spec)]


@pytest.mark.mandatory
def test_the_stored_fixture_opens(tmp_path):
    orders = prepare(tmp_path / "orders")
    (tmp_path / "shows").mkdir()
    (tmp_path / "shows/zray.id").write_text("0123456789abcdef" * 2)
    (tmp_path / "orders" / HINTS_FILE).write_bytes(FORMAT_1)
    assert linked(orders) == ["orders", "shows"]
    assert durable_hints.has(orders.directory, ON_DEMAND, "ledger é")
    assert not durable_hints.has(orders.directory, ON_DEMAND, "ledger")


def test_links_lead_through_a_star_after_its_parent_has_moved(tmp_path):
    hub, *others = (prepare(tmp_path / "old" / name) for name in ("hub", "a", "b\udcff", "c"))
    for each in others * 2:
        durable_hints.link(hub, each)
    assert len((tmp_path / "old/hub" / HINTS_FILE).read_bytes().split(b"\n")) == 4
    (tmp_path / "old").rename(tmp_path / "new")
    shutil.rmtree(tmp_path / "new/c")
    prepare(tmp_path / "new/c")  # It is another directory now.
    assert linked(prepare(tmp_path / "new/a")) == ["a", "hub", "b\udcff"]


def test_a_torn_line_and_one_of_a_later_format_spoil_no_other(tmp_path):
    first, second = prepare(tmp_path / "a"), prepare(tmp_path / "b")
    (tmp_path / "a" / HINTS_FILE).write_bytes(b'\n[2, "link", {}]\n\xff\n[1, "link", ["../')
    durable_hints.link(first, second)
    assert linked(first) == ["a", "b"]
