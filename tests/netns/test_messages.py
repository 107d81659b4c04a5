"""The scenario of tests/chaos/messages.py on three hosts."""

import re

import pytest

from tests.chaos import messages
from tests.netns.hosts import HOME
from tests.tiers import sweep
from tests.waiting import wait_until

pytestmark = pytest.mark.no_retry


class ThreeHosts(messages.Site):
    """The receivers run on `far`. A sender runs there, on the head, or on a laptop."""

    senders = 3
    resources = {"far": 1}

    def __init__(self, hosts):
        super().__init__()
        head, self._far, laptop = hosts.add("head"), hosts.add("far", rtt_ms=2), hosts.add("laptop")
        head.start_head()
        self._far.join(head)
        laptop.connect(head)
        self._senders = (head, self._far, laptop)
        self._receivers = head.python(messages.RECEIVERS)

    def exchange(self, request, prefix):
        program = self._receivers
        program.send(request)
        program.expect(prefix, 60)
        return wait_until(lambda: re.search(f"{prefix}(.*);", program.output))[1]

    def path_for_receiver(self, name):
        return f"{HOME}/{name}"

    def local_path(self, path):
        return self._far.path(path)

    def signal(self, pid, name):
        self._far.run(f"kill -{name} {pid}")

    def run_sender(self, place, argument):
        return self._senders[place].python(messages.SENDER, argument).wait(check=False)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", sweep(range(100, 112), in_ci=1))
def test_each_message_arrives_once_and_in_order_or_is_reported(hosts, seed):
    messages.check_all(ThreeHosts(hosts), seed)
