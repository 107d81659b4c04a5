"""Tests that the output of remote tasks and actors reaches their driver."""

import subprocess
import sys
import textwrap

import pytest

from zray.testing import Cluster

pytestmark = pytest.mark.slow

PROGRAM = textwrap.dedent("""
    import sys
    import zray

    zray.init(sys.argv[1])

    @zray.remote(resources={"far": 1})
    def speak(word):
        print("task says", word)
        print("task warns of", word, file=sys.stderr)

    @zray.remote(resources={"far": 1})
    class Speaker:
        def speak(self, word):
            print("actor says", word)

    zray.get(speak.remote(sys.argv[2]))
    speaker = Speaker.remote()
    zray.get(speaker.speak.remote(sys.argv[2]))
    # Lines of a node come before its later answers, so those above are here with this one's.
    zray.get(speaker.speak.remote("goodbye"))
    zray.shutdown()
""")


@pytest.mark.quick
def test_remote_output_is_shown_only_by_its_own_driver(two_nodes: Cluster) -> None:
    far = next(node for node in two_nodes.nodes if node.node_id != two_nodes.nodes[0].node_id)
    drivers = {
        word: subprocess.Popen(
            [sys.executable, "-c", PROGRAM, str(two_nodes.address), word],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for word in ("heron", "stork")
    }
    said = {word: driver.communicate(timeout=50) for word, driver in drivers.items()}
    for word, other in (("heron", "stork"), ("stork", "heron")):
        out, err = said[word]
        assert drivers[word].returncode == 0, err
        assert f"task says {word}" in out, (out, err)
        assert f"actor says {word}" in out
        assert f"task warns of {word}" in err
        assert f", node {far.node_id[:8]})" in out
        assert other not in out + err


def test_the_driver_shows_a_remote_actors_last_line_without_its_newline(two_nodes: Cluster) -> None:
    program = textwrap.dedent("""
        import sys
        import zray

        @zray.remote(resources={"far": 1})
        class Trainer:
            def step(self, number):
                print(number, end=" ")
                print(".", end="", file=sys.stderr)

        zray.init(sys.argv[1])
        trainer = Trainer.remote()
        zray.get([trainer.step.remote(number) for number in range(3)])
    """)
    command = [sys.executable, "-c", program, str(two_nodes.address)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50, check=True)
    assert done.stdout.endswith(") 0 1 2 \n")
    assert ") ...\n" in done.stderr
