"""Checks the shape of the manual, and the pages that the code names."""

import re

import pytest

from tests.house.sources import PACKAGES, ROOT, walk

DOCS = ROOT / "docs"


def test_the_parts_that_a_user_reads_have_at_most_40_000_words():
    parts = ("start", "guides", "operate", "guarantees")
    pages = [page for part in parts for page in (DOCS / part).glob("*.md")]
    assert 0 < sum(len(page.read_text("utf-8").split()) for page in pages) <= 40_000


@pytest.mark.parametrize("page", sorted((DOCS / "guides").iterdir()), ids=lambda page: page.name)
def test_a_guide_has_an_example_and_at_most_five_caveats(page):
    body, _, caveats = page.read_text("utf-8").partition("\n## Caveats\n")
    assert "\n```py" in body
    assert caveats.count("\n- ") <= 5


def test_every_page_that_a_message_or_a_comment_names_exists():
    named = {
        (name.decode(), str(path.relative_to(ROOT)))
        for folder in (*PACKAGES, "scripts", "docs")
        for path in walk(ROOT / folder)
        for name in re.findall(rb"docs/[\w/-]+\.md", path.read_bytes())
    }
    assert len(named) > 20
    assert sorted(each for each in named if not (ROOT / each[0]).is_file()) == []
