"""Checks the message tables against the code that uses them and against the generated docs."""

from __future__ import annotations

import ast
import subprocess
import sys
from unittest.mock import Mock

import pytest

from tests.house.sources import ROOT, python_files, report
from zray.protocol import messages, peer_messages
from zray.protocol.messages import MESSAGES
from zray.protocol.peer_messages import PEER_MESSAGES

EVERY = (*MESSAGES, *PEER_MESSAGES)
CHANNELS = {"mailbox", "calls", "lifeline", "zygote", "link"}
ROLES = {"client", "driver", "worker", "node", "process", "zygote", "node or lease holder"}


def test_no_two_messages_share_a_kind_or_a_name():
    assert len({row.kind for row in EVERY}) == len(EVERY)
    assert len({row.name for row in EVERY}) == len(EVERY)


def test_every_message_has_known_roles_and_a_description():
    problems = [
        f"{row.name}: {row.channel} from {row.sender} to {row.receiver}: {row.text!r}"
        for row in EVERY
        if row.channel not in CHANNELS
        or (row in PEER_MESSAGES) != (row.channel == "link")
        or not {row.sender, row.receiver} <= ROLES
        or not row.text.endswith((".", "?"))
        or row.since < 1
        or len(set(row.fields)) != len(row.fields)
    ]
    assert not problems, report(problems)


def test_every_kind_has_a_constant_with_the_name_of_its_message():
    problems = [
        f"{row.name} = {row.kind}, the constant says {getattr(module, row.name, None)}"
        for module, table in ((messages, MESSAGES), (peer_messages, PEER_MESSAGES))
        for row in table
        if getattr(module, row.name, None) != row.kind
    ]
    assert not problems, report(problems)


def _mentions(folder: str) -> set[str]:
    """Return the message constants that the code in one directory uses."""
    names = {row.name for row in EVERY}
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
    if not (ROOT / "brokers" / "node.py").exists():
        pytest.skip("brokers/node.py does not exist")
    problems = [
        f"{row.name}: no code of the {role} ({', '.join(sorted(folders[role]))}/) names it"
        for row in EVERY
        for role in {row.sender, row.receiver}
        if not any(row.name in mentions[folder] for folder in folders[role])
    ]
    assert not problems, report(problems)


def test_every_message_from_a_process_to_its_node_has_one_handler():
    from zray.brokers.handlers.process_messages import MESSAGE_HANDLERS
    from zray.brokers.handlers.process_rpc import notification_handlers, request_handlers

    # HELLO is handled by the handshake, and FORWARD is relayed without being parsed.
    read_before = [messages.HELLO, messages.FORWARD]
    ruled = [
        *notification_handlers(Mock()),
        *request_handlers(Mock()),
        *MESSAGE_HANDLERS,
        *read_before,
    ]
    kinds = [
        row.kind
        for row in MESSAGES
        if row.channel in ("mailbox", "calls") and row.receiver in ("node", "process")
    ]
    kinds.remove(messages.RPC_REPLY)  # Only the node sends it.
    assert sorted(ruled) == sorted(kinds)


def test_every_peer_message_is_sent_and_has_a_handler():
    """Both ends run the same code, so each message needs a send site and a handler there.

    A process message that a node forwards has no row in the table of peer messages.
    """
    from zray.brokers.handlers.peer_messages import member_handlers, open_handlers

    ruled = member_handlers(Mock()).keys() | open_handlers(Mock()).keys() | {peer_messages.RELAY}
    as_they_are = {*peer_messages.AS_CLIENT, *peer_messages.AS_OWNER_NODE}
    kinds = {row.kind for row in PEER_MESSAGES} | as_they_are
    names = {row.kind: row.name for row in EVERY}
    problems = [f"{names[kind]} has no rule" for kind in kinds - ruled]
    problems += [f"{names[kind]} is not for a link" for kind in ruled - kinds]
    sent: set[str] = set()
    for source in python_files("brokers"):
        read: list[ast.AST] = list(source.nodes)
        if source.name == "brokers/handlers/peer_messages.py":  # Skip its handler tables.
            read = [each for call in read if isinstance(call, ast.Call) for each in call.args]
        sent |= {each.attr for each in read if isinstance(each, ast.Attribute)}
        sent |= {each.id for each in read if isinstance(each, ast.Name)}
    problems += [f"{row.name} is never sent" for row in PEER_MESSAGES if row.name not in sent]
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
