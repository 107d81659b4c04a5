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


EXITING = """
    import itertools, os, signal, sys, threading, time, zray
    signal.signal(signal.SIGINT, signal.default_int_handler)
    zray.init()

    @zray.remote
    class Printer:
        def burst(self, count):
            for number in range(count):
                print("line", number, "x" * 1000)

        def forever(self):
            for number in itertools.count():
                print("more", number, "x" * 1000)
                time.sleep(0.001)

    printer = Printer.remote()
    zray.get(printer.burst.remote(int(sys.argv[1])))
    if sys.argv[2] == "endless":
        printer.forever.remote()
    elif sys.argv[2] == "interrupt":
        threading.Timer(1, os.kill, (os.getpid(), signal.SIGINT)).start()
    print("exiting", flush=True)
    try:
        zray.shutdown()
    except KeyboardInterrupt:
        print("interrupted with", [each.name for each in threading.enumerate() if each.daemon])
"""


@pytest.fixture
def laptop(hosts):
    head, laptop = hosts.add("head"), hosts.add("laptop")
    head.start_head()
    laptop.connect(head)
    laptop.shape(mbit=1)
    return laptop


def test_an_exiting_driver_waits_for_its_queued_lines_but_not_for_later_ones(laptop):
    output = laptop.python(EXITING, "1000", "endless").wait(30)
    assert [*map(int, re.findall(r"\) line (\d+)", output))] == [*range(1000)]


@pytest.mark.long
def test_an_interrupt_ends_the_wait_for_lines(laptop):
    assert "interrupted with []" in laptop.python(EXITING, "3500", "interrupt").wait(15)


@pytest.mark.long
def test_a_dead_link_ends_the_wait_for_lines(laptop):
    program = laptop.python(EXITING, "3500", "")
    program.expect("exiting")
    program.expect("line 200 ")
    laptop.pull_cable()
    assert "may be missing" in program.wait(15)
