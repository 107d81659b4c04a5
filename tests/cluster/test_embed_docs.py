"""Runs the service in docs/guides/embed.md, with and without the lines that add zray.

The tests assemble the page's code blocks as a reader would. tests/house/test_readme.py runs the
page's asyncio program.
"""

import re
import threading
from pathlib import Path
from typing import Any

import pytest
import zmq

import zray
from tests.cluster.nodes import Place
from tests.house.sources import ROOT
from tests.waiting import wait_until

PAGE = (ROOT / "docs" / "guides" / "embed.md").read_text(encoding="utf-8")
ENDPOINT = "tcp://127.0.0.1:7071"
PATIENCE_MS = 20_000


def blocks(language: str) -> list[str]:
    """Return the page's code blocks in one language."""
    return re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)


def with_added(program: str, diff: str) -> str:
    """Apply a diff that only adds lines to a program."""
    before = "\n".join(line[1:] for line in diff.splitlines() if line[0] == " ")
    after = "\n".join(line[1:] for line in diff.splitlines())
    assert program.count(before) == 1, "the diff must apply to this program"
    return program.replace(before, after)


SERVICE, CALL_IN, CALL_OUT, LEGACY, FEED, *_ = blocks("py")
(ADDED,) = blocks("diff")
WITH_ZRAY = "import zray\n" + with_added(SERVICE, ADDED)


@pytest.fixture
def endpoint(place: Place) -> str:
    return f"ipc://{place.folder}/service"


def asked(endpoint: str, question: bytes) -> bytes:
    """Send a request from a plain ZeroMQ client and return the reply."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.linger = 0
        socket.rcvtimeo = PATIENCE_MS
        socket.connect(endpoint)
        socket.send(question)
        return socket.recv()


def test_the_service_is_short_and_answers_as_before(place: Place, endpoint: str):
    assert len([line for line in SERVICE.splitlines() if line]) <= 30
    assert len([line for line in ADDED.splitlines() if line[0] == "+"]) == 5
    place.start()
    for program in (SERVICE, WITH_ZRAY):
        service = place.launch(program.replace(ENDPOINT, endpoint))
        assert asked(endpoint, b"tea") == b"3.5"
        service.kill()
        service.communicate()


def test_the_cluster_and_the_service_call_each_other(place: Place, endpoint: str):
    program = WITH_ZRAY.replace("\nif __name__", f"\n{CALL_OUT}\n\nif __name__")
    program = program.replace(ENDPOINT, endpoint)
    place.start()
    service = place.launch(program)
    assert asked(endpoint, b"tea") == b"1498500"
    assert place.drive(f"import zray\nzray.init()\n{CALL_IN}") == "3.5\n"
    service.kill()


@pytest.mark.quick
def test_plain_zeromq_services_are_wrapped_in_ten_lines(own_node: Any, tmp_path: Path):
    for wrapper in (LEGACY, FEED):
        assert len([line for line in wrapper.splitlines() if line]) <= 10
    names: dict[str, Any] = {"zray": zray, "zmq": zmq}
    exec("import zmq.asyncio\n" + LEGACY + FEED, names)
    with zmq.Context() as context, context.socket(zmq.REP) as old, context.socket(zmq.PUB) as feed:
        old.bind(f"ipc://{tmp_path}/old")
        feed.bind(f"ipc://{tmp_path}/feed")
        answers = threading.Thread(target=lambda: old.send(old.recv().upper()))
        answers.start()
        legacy = names["Legacy"].remote(f"ipc://{tmp_path}/old")
        assert zray.get(legacy.ask.remote(b"question")) == b"QUESTION"
        answers.join()
        newest = names["Feed"].remote()
        follows = newest.follow.remote(f"ipc://{tmp_path}/feed")

        def told() -> Any:
            feed.send_multipart([b"tea", b"3.5"])
            return zray.get(newest.get.remote(b"tea"))

        assert wait_until(told) == b"3.5"
        zray.kill(newest)
        assert isinstance(follows.exception(), zray.exceptions.ActorDiedError)


@pytest.mark.slow
def test_the_pipeline_stage_passes_on_every_message_at_sigterm(place: Place):
    (stage,) = (block for block in blocks("py") if block.startswith("import signal"))
    stage = stage.replace("tcp://127.0.0.1:707", f"ipc://{place.folder}/")
    stage = stage.replace("return body.upper()", "time.sleep(0.003); return body")
    place.start()
    sent = [b"%d" % number for number in range(900)]
    with (
        zmq.Context() as context,
        context.socket(zmq.PUSH) as source,
        context.socket(zmq.PULL) as sink,
    ):
        source.linger, sink.rcvtimeo = 0, PATIENCE_MS
        source.connect(f"ipc://{place.folder}/2")
        sink.bind(f"ipc://{place.folder}/3")
        for message in sent:
            source.send(message)
        child = place.launch(stage)
        received = [sink.recv()]
        child.terminate()
        received += [sink.recv() for _ in sent[1:]]
    assert sorted(received) == sorted(sent)
    assert child.communicate(timeout=30)[0] == "0 calls were cancelled\n"
