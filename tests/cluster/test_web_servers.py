"""Runs the application of docs/guides/web-servers.md under uvicorn, with two workers."""

import json
import re
import socket
import subprocess
import sys
from http.client import HTTPConnection

import pytest

from tests.cluster.nodes import Place
from tests.house.sources import ROOT
from tests.waiting import wait_until

PAGE = (ROOT / "docs" / "guides" / "web-servers.md").read_text(encoding="utf-8")
FASTAPI = '''
"""The part of FastAPI that the page uses. FastAPI is a layer on Starlette."""
import sys
from starlette import applications, responses

sys.modules["fastapi.responses"] = responses

class FastAPI(applications.Starlette):
    def get(self, path):
        def register(endpoint):
            async def handle(request):
                result = await endpoint(**request.path_params)
                return responses.JSONResponse(result) if isinstance(result, dict) else result
            self.router.add_route(path, handle)
        return register
'''


@pytest.mark.slow
def test_the_workers_share_one_actor_that_outlives_a_client_who_leaves_a_stream(place: Place):
    models, app = re.findall(r"^```py\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    for name, text in (("models.py", models), ("app.py", app), ("fastapi.py", FASTAPI)):
        (place.folder / name).write_text(text)
    place.start()
    path, log = str(place.folder / "http"), place.folder / "server.log"
    with log.open("w") as output:
        server = subprocess.Popen(
            [sys.executable, "-m", "uvicorn", "app:app", "--workers", "2", "--uds", path],
            cwd=place.folder,
            env={**place.env, "MODEL_NAME": "small"},
            stdout=output,
            stderr=output,
        )

    def first_line(target: str) -> bytes:
        with socket.socket(socket.AF_UNIX) as stream:
            stream.settimeout(30)
            stream.connect(path)
            connection = HTTPConnection("localhost")
            connection.sock = stream
            connection.request("GET", target)
            with connection.getresponse() as response:
                assert response.status == 200, log.read_text()
                return response.readline()

    try:
        wait_until(lambda: log.read_text().count("startup complete") == 2, 60)
        for calls in range(1, 11):
            assert first_line("/generate/endless") == b"endless\n"
            answer = json.loads(first_line("/predict/tea"))
            assert answer == {"model": "small", "answer": "TEA", "calls": calls}
    finally:
        server.terminate()
        server.wait(60)
    assert "Traceback" not in log.read_text()
