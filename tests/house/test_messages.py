"""Checks the message tables against the code that uses them and against the generated docs."""

from __future__ import annotations

import ast
import subprocess
import sys
from unittest.mock import Mock

from tests.house.sources import ROOT, python_files, report
from zray.protocol import messages, peer_messages
from zray.protocol.codec import kind_of, kinds_of, name_of
from zray.protocol.peer_messages import PEER_MESSAGES

LOCAL = kinds_of(messages.LocalMessage)
EVERY = [(kind_of(each), name_of(each)) for each in LOCAL] + [
    (row.kind, row.name) for row in PEER_MESSAGES
]
ROLES = {"client", "driver", "worker", "node", "process", "zygote", "node or lease holder"}


def test_no_two_messages_share_a_kind_or_a_name():
    assert len({kind for kind, _name in EVERY}) == len(EVERY)
    assert len({name for _kind, name in EVERY}) == len(EVERY)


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
    return used & names


def test_every_message_is_used_by_its_sender_and_its_receiver():
    folders = {"node": {"brokers"}, "zygote": {"actors"}, "driver": {"zray"}}
    folders |= {role: {"zray", "actors"} for role in ("client", "worker", "process")}
    folders["node or lease holder"] = {"brokers", "zray"}
    mentions = {folder: _mentions(folder) for folder in ("zray", "brokers", "actors")}
    problems = [
        f"{row.__name__}: no code of the {role} ({', '.join(sorted(folders[role]))}/) names it"
        for row in LOCAL
        for role in {row.sender, row.receiver}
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
    """Both ends run the same code, so each message needs a send site and a handler there.

    A process message that a node forwards has no row in the table of peer messages.
    """
    from zray.brokers.handlers.peer_messages import member_handlers, open_handlers

    ruled = member_handlers(Mock()).keys() | open_handlers(Mock()).keys() | {peer_messages.RELAY}
    as_they_are = {*peer_messages.AS_CLIENT, *peer_messages.AS_OWNER_NODE}
    kinds = {row.kind for row in PEER_MESSAGES} | as_they_are
    names = dict(EVERY)
    problems = [f"{names[kind]} has no rule" for kind in kinds - ruled]
    problems += [f"{names[kind]} is not for a link" for kind in ruled - kinds]
    sent: set[str] = set()
    for source in python_files("brokers"):
        read: list[ast.AST] = list(source.nodes)
        if source.name == "brokers/handlers/peer_messages.py":  # Skip its handler tables.
            read = [each for call in read if isinstance(call, ast.Call) for each in call.args]
        sent |= {each.attr for each in read if isinstance(each, ast.Attribute)}
        sent |= {each.id for each in read if isinstance(each, ast.Name)}
    problems += [
        f"{row.name} is never sent"
        for row in PEER_MESSAGES
        if not {row.name, row.name.title().replace("_", "")} & sent
    ]
    assert not problems, report(sorted(problems))


def test_the_generated_pages_are_up_to_date():
    checked = subprocess.run(
        [sys.executable, "scripts/docs_generate.py", "--check"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert checked.returncode == 0, checked.stdout + checked.stderr
