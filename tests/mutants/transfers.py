"""Faults of lanes, of the plain port, and of the scheduler's shortlist."""

from tests.mutants.fault import Fault

_MODEL = "tests/brokers/transfer/test_lanes.py"
_SOCKETS = "tests/brokers/transfer/test_lane_sockets.py -k "

TRANSFERS = (
    Fault(
        "lanes: a lane that loses chunks stays open",
        "brokers/transfer/push_manager.py",
        "self._lanes.failed(reader.sent_on.get(chunk, MAIN), now)",
        "pass",
        _MODEL,
    ),
    Fault(
        "lanes: an extent is freed while a chunk is written into it",
        "brokers/transfer/push_manager.py",
        "if copy.readers or copy.sending or copy.writing:",
        "if copy.readers or copy.sending:",
        _MODEL,
    ),
    Fault(
        "lanes: a ticket admits a second connection",
        "zray/net/tickets.py",
        "                del self._tickets[peer]\n",
        "",
        _SOCKETS + "spent",
    ),
    Fault(
        "lanes: any ticket is admitted",
        "zray/net/tickets.py",
        " and secrets.compare_digest(self._tickets[peer], ticket)",
        "",
        _SOCKETS + "guessed",
    ),
    Fault(
        "lanes: a ticket covers the pulls of other sources",
        "brokers/transfer/io_thread.py",
        "if received.is_on_lane and not self.transfer.is_source(peer, pull):",
        "if False:",
        _SOCKETS + "asked_its_holder",
    ),
    Fault(
        "lanes: a source sends in the clear although it has not chosen to",
        "brokers/transfer/io_thread.py",
        "plain_port = plain_port if self.plain_port else 0",
        "pass",
        _SOCKETS + "only_one_end",
    ),
    Fault(
        "shortlist: the key with the smallest request is left out",
        "brokers/scheduling/shortlist.py",
        "keys[heap[0][2]] = None",
        "pass",
        "tests/brokers/scheduling/test_scheduler.py -k stays_queued",
    ),
)
