"""Tests the example clients of docs/guides/any-language.md.

They run against the gateway that the page starts, and against a ROUTER that replies late.
"""

import doctest
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgpack
import pytest
import zmq

from tests.clients.programs import CLIENTS, ENDPOINT, PAGE, RUN_TIMEOUT_S, Client
from tests.cluster.nodes import Place
from tests.house.sources import ROOT
from tests.house.test_readme import BLOCK, MATCHES
from tests.multinode.forwarder import free_port
from tests.waiting import wait_until

pytestmark = pytest.mark.cluster

LINES_MAX = {"C": 59, "Node.js": 99, "Python": 60}
GUARDED_ENDPOINT = "tcp://10.0.0.7:7070"
"""The page's endpoint for the gateway with keys. The tests replace it with a loopback address."""
LATE = {
    # Each client calls with 1, 2, 3, … until it gets a reply, and prints a line per timeout.
    "C": """
int main(void) {
    context = zmq_ctx_new();
    dial();
    msgpack_sbuffer *packed = msgpack_sbuffer_new();
    msgpack_packer *arguments = msgpack_packer_new(packed, msgpack_sbuffer_write);
    for (int number = 1, status = 0; !status; number++) {
        msgpack_sbuffer_clear(packed);
        msgpack_pack_array(arguments, 1);
        msgpack_pack_int(arguments, number);
        status = call("prices.quote", packed, NULL, 0);
        fflush(stdout);
    }
}
""",
    "Node.js": """
connect();
for (let number = 1, price; !price; number++) {
  price = await call("prices.quote", [number]).catch(() => console.log("no answer"));
  if (price) console.log("ok", price);
}
""",
    "Python": """
gateway = connected()
price, number = None, 0
while price is None:
    number += 1
    try:
        price = call("prices.quote", number)
        print("ok", price)
    except zmq.Again:
        print("no answer", flush=True)
""",
}
LAB = """
import msgpack, numpy, zray

@zray.remote
class Lab:
    def array(self, dtype, values): return numpy.array([values], dtype).T
    def same(self, array, dtype, values):
        return array.shape == (2, 1) and bool((array == self.array(dtype, values)).all())
    def echo(self, value): return [value, repr(value)]
    def odd(self): return msgpack.ExtType(5, b"")
    def odds(self):
        while True: yield self.odd()

zray.init(address="auto", namespace="default")
Lab.options(name="lab", lifetime="detached").remote()
"""
NODE_VALUES = """
import assert from "node:assert/strict";
connect();
const numbers = "i1 i2 i4 i8 u1 u2 u4 u8 f2 f4 f8 M8[ns] m8[s]".split(" ");
const cases = [
  ...numbers.map((name) => [name, [1, 100], "1,100"]),
  ["f2", [-(2 ** -24), Infinity], `${-(2 ** -24)},Infinity`], ["b1", [true, false], "1,0"],
  ["c8", [1, 2], "1,0,2,0"], ["c16", [1, 2], "1,0,2,0"], ["S2", ["a", "bc"], "97,0,98,99"],
  ["U2", ["a", "bc"], "97,0,98,99"], ["u8", [0, 2n ** 64n - 1n], `0,${2n ** 64n - 1n}`],
  ["g", [1, 2]],
];
for (const [name, values, text] of cases) for (const dtype of [`<${name}`, `>${name}`]) {
  if (dtype === ">g") continue; // numpy exports no buffer of it.
  const array = await call("lab.array", [dtype, values]);
  assert.deepEqual([dtype, array.shape, `${array}`], [dtype, [2, 1], text ?? `${array}`]);
  assert.ok(await call("lab.same", [array, dtype, values]), dtype);
}
for (const number of [2n ** 64n - 1n, -(2n ** 63n), 2n ** 53n + 1n, 1790000000123, -(2 ** 40), 7]) {
  const value = { n: [number] };
  assert.deepEqual(await call("lab.echo", [value]), [value, `{'n': [${number}]}`]);
}
await assert.rejects(call("lab.echo", [2n ** 64n]), RangeError);
assert.equal((await call("lab.echo", [new Uint8Array([97])]))[1], "b'a'");
const calls3 = [call("lab.odd", []), call("lab.odds", [], () => {}), call("lab.echo", [1])];
const outcomes = (await Promise.allSettled(calls3)).map((each) => each.reason?.name ?? each.value);
assert.deepEqual(outcomes, ["RangeError", "RangeError", [1, "1"]]);
"""


@pytest.fixture(scope="module")
def place(run_folder: Path) -> Iterator[Place]:
    """Return a Place with its own HOME for the processes that the page starts."""
    made = Place(Path(tempfile.mkdtemp(prefix="c", dir=run_folder)))
    made.env["HOME"] = str(made.folder)
    made.env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{made.env['PATH']}"
    made.env["PYTHONPATH"] = str(ROOT)
    yield made
    made.close()
    shutil.rmtree(made.folder)


@pytest.fixture(scope="module")
def endpoint(place: Place) -> str:
    """Start the page's node, actor and gateway, and return the gateway's endpoint."""
    (_py, program), (_sh, commands), *_ = BLOCK.findall(PAGE.read_text(encoding="utf-8"))
    place.program(program, "prices.py")
    return started(place, commands, ENDPOINT)


@pytest.fixture(scope="module")
def guarded_endpoint(place: Place, endpoint: str) -> str:
    """Start a second gateway that requires keys, and return its endpoint."""
    section = PAGE.read_text(encoding="utf-8").partition("\n## CURVE keys\n")[2]
    (_sh, commands), *_ = BLOCK.findall(section)
    return started(place, f"zray-node keygen\n{commands}", GUARDED_ENDPOINT)


def started(place: Place, commands: str, endpoint: str) -> str:
    """Run commands, of which the last starts a gateway, and return its endpoint."""
    port = free_port()
    there = f"tcp://127.0.0.1:{port}"
    assert endpoint in commands
    *lines, last = commands.replace(endpoint, there).splitlines()
    process = subprocess.Popen(
        ["bash", "-e", "-c", "\n".join([*lines, f"exec {last}"])],
        cwd=place.folder,
        env=place.env,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    place.children.append(process)

    def is_open() -> bool:
        assert process.poll() is None, process.communicate()[0]
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_until(is_open, RUN_TIMEOUT_S, what="the gateway")
    return there


def assert_prints_what_the_page_says(client: Client, folder: Path, before: str = "true") -> None:
    with client.running(folder, before) as process:
        output = process.communicate(timeout=RUN_TIMEOUT_S)[0]
    assert process.returncode == 0, output
    right = doctest.OutputChecker().check_output(client.printed, output, MATCHES)
    assert right, f"the page shows\n{client.printed}\nbut the client prints\n{output}"


@pytest.mark.slow
@pytest.mark.parametrize("language", CLIENTS)
def test_a_client_calls_an_actor_and_prints_the_documented_output(
    language: str, endpoint: str, tmp_path: Path
):
    client = CLIENTS[language]
    client.build(tmp_path, endpoint=endpoint)
    assert_prints_what_the_page_says(client, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("language", CLIENTS)
def test_a_client_authenticates_to_a_gateway_that_requires_keys(
    language: str, guarded_endpoint: str, place: Place, tmp_path: Path
):
    client = CLIENTS[language]
    client.build(tmp_path, endpoint=guarded_endpoint)
    variables = place.folder / "shop" / "caller.env"
    assert_prints_what_the_page_says(client, tmp_path, f"set -a; . {variables}; set +a")


@pytest.mark.slow
def test_the_node_client_keeps_arrays_and_integers_and_fails_only_an_undecodable_call(
    place: Place, endpoint: str, tmp_path: Path
):
    place.program(LAB, "lab.py")
    commands = f"zray-node run lab.py\nzray-node gateway --bind {ENDPOINT} --export lab"
    client = CLIENTS["Node.js"]
    client.build(tmp_path, endpoint=started(place, commands, ENDPOINT), main=NODE_VALUES)
    with client.running(tmp_path) as process:
        output = process.communicate(timeout=RUN_TIMEOUT_S)[0]
    assert (process.returncode, output) == (0, ""), output


@pytest.mark.slow
def test_a_client_without_a_key_gets_no_reply_from_a_gateway_that_requires_keys(
    guarded_endpoint: str, tmp_path: Path
):
    client = CLIENTS["C"]
    client.build(tmp_path, endpoint=guarded_endpoint, limit_ms=200)
    with client.running(tmp_path) as process:
        output = process.communicate(timeout=RUN_TIMEOUT_S)[0]
    assert set(output.splitlines()) == {"no answer", "1.25 3.5"}, "the array is unchanged"


@pytest.mark.parametrize("language", CLIENTS)
def test_a_client_is_short(language: str):
    assert len(CLIENTS[language].program.splitlines()) <= LINES_MAX[language]


@pytest.mark.slow
@pytest.mark.parametrize("language", CLIENTS)
def test_a_late_reply_is_not_mistaken_for_the_reply_to_the_next_call(language: str, tmp_path: Path):
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    client = CLIENTS[language]
    client.build(tmp_path, endpoint=endpoint, main=LATE[language], limit_ms=400)
    with (
        client.running(tmp_path) as process,
        zmq.Context() as context,
        context.socket(zmq.ROUTER) as router,
    ):
        assert process.stdout is not None
        assert process.stdout.readline() == "no answer\n"  # No gateway is running yet.
        router.linger, router.rcvtimeo = 1000, RUN_TIMEOUT_S * 1000
        router.bind(endpoint)
        late, soon = router.recv_multipart(), router.recv_multipart()
        for call, price in ((late, 1.5), (soon, 2.5)):
            router.send_multipart([*call[:3], b"ok", msgpack.packb(price)])
        output = process.communicate(timeout=RUN_TIMEOUT_S)[0]
    assert (process.returncode, float(output.split()[-1])) == (0, 2.5)
    first, second = (msgpack.unpackb(call[-1])[0] for call in (late, soon))
    assert first > 1, "calls that bypass the gateway are not counted"
    assert second == first + 1
