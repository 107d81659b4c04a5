"""Tests that printed lines delay no result on a slow link, and that a fast link loses none."""

import re

import pytest

pytestmark = pytest.mark.timeout(180)

PRINTER = """
    import sys, time, zray
    zray.init()

    @zray.remote
    def chatter(count):
        for number in range(count):
            print("line", number, "x" * 1000)

    zray.get(chatter.remote(0))
    zray.get(chatter.remote(int(sys.argv[1])), timeout=15)
    began = time.monotonic()
    zray.get(chatter.remote(0), timeout=15)
    took_s = time.monotonic() - began
    zray.shutdown()
    print("took", took_s)
"""


def test_lines_are_dropped_and_counted_only_on_a_slow_link(hosts):
    head, laptop = hosts.add("head"), hosts.add("laptop")
    head.start_head()
    laptop.connect(head)
    output = laptop.python(PRINTER, "3000").wait()
    assert [*map(int, re.findall(r"\) line (\d+)", output))] == [*range(3000)]
    laptop.shape(mbit=5)
    output = laptop.python(PRINTER, "40000").wait()
    assert float(output.split()[-1]) < 3
    shown = re.findall(r"\) line (\d+)", output)
    dropped = sum(map(int, re.findall(r"(\d+) lines were dropped", output)))
    assert (len(shown) + dropped, shown[-1]) == (40000, "39999")
