"""Kills the training program of docs/guides/durable.md, and compares it with a run without zray."""

import random
import time

import pytest

from tests.cluster.nodes import line_of
from tests.cluster.test_durable_programs import kill_all
from tests.house.sources import ROOT
from tests.printed import without_preload_advice

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]  # It imports torch over twenty times.
KILLS = 10


@pytest.mark.long  # CI kills the PPO example once, and compares its weights.
def test_ten_kills_of_all_processes_change_no_bit_of_the_weights(place):
    torch = pytest.importorskip("torch")
    page = (ROOT / "docs" / "guides" / "durable.md").read_text()
    program = page.partition("```python\n")[2].partition("```")[0]
    rng, answered, startup_s = random.Random(), 0, 0.0
    endless = program.replace("while step < 4000:", "while True:")  # No kill comes too late.
    for kill in range(KILLS):
        started_at, child = time.monotonic(), place.launch(endless, embedded=True)
        if kill % 3 == 2:  # This one dies while it resumes, or in its first call.
            time.sleep(rng.uniform(0.5, 1) * startup_s)
        else:
            step = int(line_of(child))
            assert step > answered, "an answered call was lost"
            answered, startup_s = step, time.monotonic() - started_at
            time.sleep(rng.uniform(0, 0.25))
        assert child.poll() is None
        kill_all(place, child)
    last = program.replace("while step < 4000:", "for _ in range(5):")
    child = place.launch(last, embedded=True)
    out, err = child.communicate(timeout=150)
    assert (child.returncode, without_preload_advice(err)) == (0, "")
    assert int(out.split()[0]) > answered

    namespace = {}
    exec(program.partition("\nlearner = ")[0], namespace)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # As in the actor. On a busy machine, two threads wait for each other.
    try:
        with torch.random.fork_rng():
            _steps, expected = namespace["Learner"]().train(int(out.split()[-1]))
    finally:
        torch.set_num_threads(threads)
    weights = torch.load(place.folder / "weights.pt")
    assert weights.keys() == expected.keys()
    for name, tensor in expected.items():
        assert weights[name].numpy().tobytes() == tensor.numpy().tobytes(), name
