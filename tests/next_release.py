"""Makes the next release from a copy of the source, by the steps of CONTRIBUTING.md.

It has a new peer message, a new GCS command, a new journal record and new fields. The first three
leave a mark when they are used.
"""

from pathlib import Path

import zray
from tests import environments
from zray.protocol.limits import OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION

SOURCE = Path(zray.__file__).parent
NAME, PROTOCOL = "9.9.0", PROTOCOL_VERSION + 1
GREETED = "a peer has sent the message of the next release"
"""A line of node.log."""
KV_KEY = b"written by the command of the next release"
NOTE = b"a record of the next release"
"""The data of a journal record."""

_APPENDED = {
    "protocol/peer_messages.py": f"""
class Greeting(PeerMessage, tag=255):
    since = {PROTOCOL}
""",
    "brokers/gcs/commands.py": f"""
class Mark(Write, tag=127):
    since = {PROTOCOL}
""",
    "brokers/gcs/apply.py": f"""
HANDLERS[commands.Mark] = lambda *_: (None, [Put("kv", _kv_key("next", {KV_KEY}), b"yes")])
""",
    "journal/journal_reader.py": """
NOTE = 99
JournalContents._READERS[NOTE] = lambda _contents, _note: None
""",
}
_REPLACED = [
    ("protocol/version.py", f'VERSION = "{zray.__version__}"', f'VERSION = "{NAME}"'),
    (
        "protocol/limits.py",
        f"\nPROTOCOL_VERSION = {PROTOCOL - 1}",
        f"\nPROTOCOL_VERSION = {PROTOCOL}",
    ),
    (
        "protocol/limits.py",
        f"\nOLDEST_PROTOCOL_VERSION = {OLDEST_PROTOCOL_VERSION}",
        f"\nOLDEST_PROTOCOL_VERSION = {PROTOCOL_VERSION}",
    ),
    (
        "brokers/gcs/records.py",
        '    """The node\'s release,',
        '    rack: str = "a field of the next release"\n    """The node\'s release,',
    ),
    (
        "protocol/peer_messages.py",
        "    release: Release = field(default_factory=own_release)\n",
        "    release: Release = field(default_factory=own_release)\n    watts: int = 300\n",
    ),
    # Every message gets a further field, because a fast path may parse a header by itself.
    (
        "protocol/codec.py",
        "        header = encode_unbounded(message)\n",
        "        header = encode_unbounded(message)\n"
        "        if header[0] < 0x9F and not message.__struct_config__.forbid_unknown_fields:\n"
        "            header = bytes([header[0] + 1]) + header[1:] + b'\\xa4next'\n",
    ),
    (
        "brokers/cluster.py",
        "        self.members.on(peer_messages.JobEnded,",
        f"        self.members.on(peer_messages.Greeting, lambda *_: _log.info({GREETED!r}))\n"
        "        self.has_greeted = False\n"
        "        self.members.on(peer_messages.JobEnded,",
    ),
    (
        "brokers/cluster.py",
        '        """Maintain the links."""\n',
        f"""\
        from zray.protocol import version
        from .gcs.commands import Mark
        if version.in_use() >= {PROTOCOL} and self.role is Role.NODE and not self.has_greeted:
            self.has_greeted = True
            self.gcs.session.call(Mark())
            for member in self.members:
                self.members.send(member, peer_messages.Greeting())
""",
    ),
    (
        "actors/recovery/checkpointer.py",
        "        if moves_start:\n            self._preamble_bytes =",
        f"""\
        from zray.protocol import packing, version
        if version.in_use() >= {PROTOCOL}:
            journal.append(journal_reader.NOTE, packing.packb({NOTE}))
        if moves_start:\n            self._preamble_bytes =""",
    ),
]


def install(folder: Path) -> Path:
    """Create an environment with the next release, and return its directory of programs."""
    package = environments.create(folder, SOURCE)
    for name, text in _APPENDED.items():
        (package / name).write_text((package / name).read_text() + text)
    for name, old, new in _REPLACED:
        text = (package / name).read_text()
        assert text.count(old) == 1, f"{name} has changed, so adapt this edit: {old!r}"
        (package / name).write_text(text.replace(old, new))
    return environments.finish(folder, package)
