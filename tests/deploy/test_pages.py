"""Checks that the files, constants and messages named in the cluster docs exist."""

import re

import pytest

from tests.house.sources import ROOT, python_files
from zray.protocol import messages, peer_messages
from zray.protocol.codec import kinds_of, name_of

INTERNALS = ROOT / "docs" / "internals"
CLUSTER = (
    *("architecture.md", "scheduling.md", "objects.md", "gcs.md", "cluster.md", "failover.md"),
    *("placement-groups.md", "no-two-copies.md"),
)
PAGES = [
    *(INTERNALS / name for name in ("threat-model.md", *CLUSTER)),
    ROOT / "docs" / "operate" / "deploy.md",
]


def text_of(name: str) -> str:
    return (INTERNALS / name).read_text(encoding="utf-8")


def quoted(text: str) -> set[str]:
    """Return the inline code spans of a page."""
    return set(re.findall(r"`([^`\n]+)`", re.sub(r"```.*?```", "", text, flags=re.DOTALL)))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_file_that_a_page_names_exists(page):
    folders = ("", "brokers", "zray", "zray/net")
    names = {word for word in quoted(page.read_text(encoding="utf-8"))}
    files = {word for word in names if re.fullmatch(r"[\w./-]+\.(?:py|md|yaml|sh)", word)}
    files |= {word for word in names if re.fullmatch(r"(?:scripts|zray|brokers)/[\w./-]+", word)}
    files = {word for word in files if word != "train.py"}
    lost = [
        word for word in sorted(files) if not any((ROOT / each / word).exists() for each in folders)
    ]
    assert lost == []


def test_every_limit_that_the_threat_model_names_is_in_the_code():
    named = {
        word for word in quoted(text_of("threat-model.md")) if re.fullmatch(r"_?[A-Z_]{8,}", word)
    }
    assert len(named) > 6
    code = "\n".join(source.text for source in python_files("zray", "brokers"))
    lost = [name for name in sorted(named) if not re.search(rf"^{name} = ", code, re.MULTILINE)]
    assert lost == []


def test_the_docs_name_only_existing_messages_and_every_peer_message():
    text = "\n".join(map(text_of, CLUSTER))
    own = set(map(name_of, kinds_of(peer_messages.PeerMessage)))
    links = own - set(map(name_of, kinds_of(messages.LocalMessage)))
    known = own | set(map(name_of, kinds_of(messages.LocalMessage)))
    # The docs put constants in backticks, but not messages.
    named = set(re.findall(r"\b[A-Z]{2,}(?:_[A-Z]+)+\b", re.sub("`[^`\n]*`", "", text)))
    assert sorted(named - known) == []
    missing = {name for name in links if not re.search(rf"\b{name}\b", text)}
    assert sorted(missing) == []
