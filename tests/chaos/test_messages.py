"""Each message arrives once and in order, or is reported: messages.py on one node."""

import os
import signal
from pathlib import Path

import pytest

from tests.chaos import messages
from tests.multinode.conftest import place  # noqa: F401
from tests.tiers import sweep


class OneNode(messages.Site):
    def __init__(self, where):
        super().__init__()
        self._place = where
        self._receivers = where.launch(messages.RECEIVERS)

    def exchange(self, request, prefix):
        print(request, file=self._receivers.stdin, flush=True)
        line = self._receivers.stdout.readline()
        assert line.startswith(prefix), line or self._receivers.stderr.read()
        return line.removeprefix(prefix).removesuffix(";\n")

    def path_for_receiver(self, name):
        return str(self._place.folder / name)

    def local_path(self, path):
        return Path(path)

    def signal(self, pid, name):
        os.kill(pid, signal.Signals[f"SIG{name}"])

    def run_sender(self, _place, argument):
        return "".join(self._place.launch(messages.SENDER, argument).communicate(timeout=60))


@pytest.mark.cluster
@pytest.mark.parametrize("seed", sweep(range(12), in_ci=1))
def test_each_message_arrives_once_and_in_order_or_is_reported(place, seed):  # noqa: F811
    place.start()
    messages.check_all(OneNode(place), seed)
