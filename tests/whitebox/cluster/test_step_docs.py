"""Runs the stream of docs/guides/steps.md behind Starlette, with a crash after two tokens."""

import re

import pytest

from tests.house.sources import ROOT
from tests.house.test_readme import programs

pytestmark = pytest.mark.slow
PAGE = ROOT / "docs/guides/steps.md"
PROVIDER = """
import os, signal, time, zray

def provider(*tokens):
    is_first = not os.path.exists("crashed")
    for index, token in enumerate(tokens):
        if is_first and index == 2:
            while not os.path.exists("read"):
                time.sleep(0.01)
            open("crashed", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        yield token if is_first or {is_same} else token.upper()
"""
BROWSER = """
from starlette.responses import StreamingResponse

async def main():
    async def send(message):
        if body := message.get("body"):
            print(body.decode().splitlines()[0])
            if b"is " in body:
                open("read", "w").close()

    session, prompt = "ann", "umbrella?"
    await {response}({{"type": "http"}}, asyncio.Event().wait, send)
    print(await chats[session].__ray_call__.remote(lambda chat: chat.history))

asyncio.run(main())
"""


@pytest.mark.parametrize("is_same", [True, False], ids=["same", "other"])
def test_the_browser_gets_the_rest_of_the_answer_or_a_reset(place, is_same):
    (code,) = (code for code, _output in programs(PAGE) if "class Chat" in code)
    code = code.replace('in ("It ",', 'in provider("It ",').replace("asyncio.run(main())", "")
    (response,) = re.findall(r"`(StreamingResponse\(.*\))`", PAGE.read_text("utf-8"))
    program = PROVIDER.format(is_same=is_same) + code
    child = place.launch(program + BROWSER.format(response=response), embedded=True)
    printed, errors = child.communicate(timeout=100)
    assert child.returncode == 0, errors
    rest = ['data: "raining."']
    if not is_same:
        rest = ["event: reset", 'data: "IT "', 'data: "IS "', 'data: "RAINING."']
    history = [("umbrella?", "It is raining." if is_same else "IT IS RAINING.")]
    expected = ['data: "It "', 'data: "is "', *rest, "event: done", repr(history)]
    assert printed.splitlines() == expected
