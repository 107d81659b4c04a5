"""No message or page tells a user to install zray by name: no package index has that name."""

import re

import pytest

from tests.house.sources import PACKAGES, ROOT, report, walk

BY_NAME = re.compile(
    r"""(?<![\w/.])zray\[[a-z, ]+\](?!\s*@)"""
    r"""|\b(pip3?|pipx|uv|conda|poetry)( tool)? (install|add)( +-[-\w]+)*"""
    r""" +['"]?zray(?![\w/[-]| *@)"""
)
SUFFIXES = (".py", ".md", ".sh", ".yaml", ".service", ".html", ".js")


@pytest.mark.parametrize(
    ("text", "is_by_name"),
    [
        ("pip install zray", True),
        ("uv pip install -U 'zray==0.2'", True),
        ("needs `zray[dashboard]`", True),
        ("pip install '.[dashboard]' /tmp/zray", False),
        ("pip install zray-*.whl", False),
        ("pip install 'zray[dashboard] @ git+URL'", False),
    ],
)
def test_the_pattern_distinguishes_a_name_from_a_path(text, is_by_name):
    assert bool(BY_NAME.search(text)) == is_by_name


def test_nothing_tells_a_user_to_install_zray_by_name():
    paths = [path for folder in (*PACKAGES, "docs") for path in walk(ROOT / folder)]
    problems = [
        f"{path.relative_to(ROOT)}:{number}: {line.strip()[:80]}"
        for path in (*paths, *ROOT.glob("*.md"))
        if path.suffix in SUFFIXES
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if BY_NAME.search(line)
    ]
    assert not problems, report(problems)
