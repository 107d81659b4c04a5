"""Tests that a request to a fenced node fails with NodeDiedError."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from zray.brokers.processes.sender import ProcessSender
from zray.errors import GcsFencedError

NODE, DRIVER = b"node" + bytes(4), b"nodedriv"


def test_a_fenced_node_answers_with_node_died_error() -> None:
    answers: list[bytes] = []
    calls = SimpleNamespace(queue=answers.append, outbound_bytes=0)
    driver: Any = SimpleNamespace(process_id=DRIVER, rpc_stream=calls)
    post = ProcessSender(NODE, Mock(), Mock(), Mock(), Mock())
    post.reply(driver, None, GcsFencedError("end its actors and join again"))
    (answer,) = answers
    assert b"NodeDiedError" in answer
    assert b"GcsFencedError" not in answer
