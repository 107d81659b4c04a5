"""Checks the message tables against the code that uses them and against the generated docs."""

import ast
import re
import subprocess
import sys

from tests.house.sources import ROOT, python_files, report
from zray.protocol import messages, peer_messages
from zray.protocol.codec import kind_of, kinds_of, name_of

LOCAL = kinds_of(messages.LocalMessage)
PEER = kinds_of(peer_messages.PeerMessage)
ROLES = {"client", "driver", "worker", "node", "process", "zygote", "node or lease holder"}
OF_LAST_RELEASE = (messages.ReadSubscriptions,)
"""Only a process of the last release sends these, until it has learned the cluster version."""


def test_no_two_messages_share_a_kind_or_a_name():
    for kinds in (LOCAL, PEER):
        assert len({*map(kind_of, kinds)}) == len({*map(name_of, kinds)}) == len(kinds)


def test_a_peer_message_with_the_kind_of_its_local_namesake_has_the_same_fields():
    local = {(kind_of(each), name_of(each)): each for each in LOCAL}
    for each in PEER:
        namesake = local.get((kind_of(each), name_of(each)), each)
        assert each.__struct_fields__ == namesake.__struct_fields__


def test_every_message_has_known_roles_and_a_description():
    problems = [
        f"{row.__name__} from {row.sender} to {row.receiver}: {row.__doc__!r}"
        for row in LOCAL
        if not ({row.sender, row.receiver} <= ROLES and row.__doc__)
    ]
    assert not problems, report(problems)


def _mentions(folder: str) -> set[str]:
    """Return the messages that the code in one directory uses."""
    names = {each.__name__ for each in LOCAL}
    used: set[str] = set()
    for source in python_files(folder):
        if source.module.startswith("zray.protocol"):
            continue
        for node in source.nodes:
            if isinstance(node, ast.Attribute):
                used.add(node.attr)
            elif isinstance(node, ast.Name):
                used.add(node.id)
    if used & {"pack_forwards", "open_forward"}:  # These handle a FORWARD without its class.
        used.add("Forward")
    return used & names


def test_every_message_is_used_by_its_sender_and_its_receiver():
    folders = {"node": {"brokers"}, "zygote": {"actors"}, "driver": {"zray"}}
    folders |= {role: {"zray", "actors"} for role in ("client", "worker", "process")}
    folders["node or lease holder"] = {"brokers", "zray"}
    mentions = {folder: _mentions(folder) for folder in ("zray", "brokers", "actors")}
    problems = [
        f"{row.__name__}: no code of the {role} ({', '.join(sorted(folders[role]))}/) names it"
        for row in LOCAL
        for role in {row.receiver if row in OF_LAST_RELEASE else row.sender, row.receiver}
        if not any(row.__name__ in mentions[folder] for folder in folders[role])
    ]
    assert not problems, report(problems)


def test_every_message_for_a_node_or_a_session_has_a_handler():
    from zray.brokers.handlers.process_messages import MESSAGE_HANDLERS
    from zray.brokers.handlers.process_rpc import RPC_HANDLERS
    from zray.session.session import Session

    # The handshake reads HELLO, and the relay reads FORWARD.
    assert {*RPC_HANDLERS, messages.Hello, messages.Forward} == {*kinds_of(messages.Rpc)}
    assert {*MESSAGE_HANDLERS} == {*kinds_of(messages.ToNode), messages.Ping}
    assert {*Session._HANDLERS, *Session._NODE_HANDLERS} == {*kinds_of(messages.ToClient)}


def test_every_peer_message_is_sent_and_has_a_handler():
    code = "".join(source.text for source in python_files("brokers"))
    registration = re.compile(r"members\.(?:on\w*|spawn_on)\(\s*(?:peer_messages\.)?(\w+)")
    needs_handler = [each.__name__ for each in PEER if not issubclass(each, peer_messages.Reply)]
    assert sorted(registration.findall(code)) == sorted(needs_handler)
    used = set(re.findall(r"(?<!: peer_messages\.)\b([A-Z]\w+)[(,]", registration.sub("", code)))
    assert {each.__name__ for each in PEER} <= used


def test_the_generated_pages_are_up_to_date():
    checked = subprocess.run(
        [sys.executable, "scripts/docs_generate.py", "--check"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert checked.returncode == 0, checked.stdout + checked.stderr
