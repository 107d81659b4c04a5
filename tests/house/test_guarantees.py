"""Every section of guarantees in the manual has tests, which tests/guarantees.toml lists."""

import re
import tomllib

import pytest

from tests.house.sources import ROOT, python_files

TESTS = tomllib.loads((ROOT / "tests/guarantees.toml").read_text(encoding="utf-8"))


def sections(page: str) -> set[str]:
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    return set(re.findall(r"^##+ (.*)", text, re.MULTILINE))


@pytest.mark.parametrize("page", TESTS)
def test_every_listed_section_and_test_exists(page):
    defined = {
        name
        for source in python_files("tests")
        for name in re.findall(r"def (test_\w+)\(", source.text)
    }
    listed = {name for names in TESTS[page].values() for name in names}
    assert listed
    assert sorted(listed - defined) == []
    assert sorted(TESTS[page].keys() - sections(page)) == []


@pytest.mark.parametrize(
    "page", ["guarantees/actors.md", "guarantees/tasks.md", "internals/recovery.md"]
)
def test_every_section_of_guarantees_has_tests(page):
    tested = {section for section, names in TESTS[page].items() if names}
    assert sorted(sections(page) - tested) == []
