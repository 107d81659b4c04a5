"""Faults in the direct links between the processes of two nodes."""

from tests.mutants.fault import Fault

_TABLE = "zray/net/link_table.py"
_LOG = "zray/net/resend_log.py"
_NODE = "brokers/peers/direct_links.py"
_UNIT = "tests/zray/net/test_link_table.py -k "
_SCENARIOS = "tests/sim/test_direct_links.py -k "

DIRECT_LINKS = (
    Fault(
        "direct links: a message overtakes an RPC",
        _TABLE,
        "link.rpcs == self.rpcs",
        "link.rpcs >= 0",
        _UNIT + "after_an_rpc",
    ),
    Fault(
        "direct links: a one-way RPC is no barrier",
        "zray/client/sender.py",
        "self.links.before_rpcs(outgoing)",
        "pass",
        _SCENARIOS + "after_an_rpc",
    ),
    Fault(
        "direct links: a request is no barrier",
        "zray/client/rpc.py",
        "self._sender.links.rpcs += 1",
        "pass",
        _SCENARIOS + "after_an_rpc",
    ),
    Fault(
        "direct links: the first message overtakes those without numbers",
        _TABLE,
        "self.rpcs = -1",
        "self.rpcs = 0",
        _UNIT + "first_message",
    ),
    Fault(
        "direct links: a reply overtakes the lines in a pipe",
        _TABLE,
        "not self._has_unread_output()",
        "True",
        _UNIT + "printed_lines",
    ),
    Fault(
        "direct links: a reply overtakes the lines that the node is reading",
        _TABLE,
        "header.output_reads & ~1",
        "header.output_reads",
        _UNIT + "printed_lines",
    ),
    Fault(
        "direct links: the node resends nothing at a death",
        "brokers/handlers/process_death.py",
        "node.cluster.direct_links.process_died(process)",
        "pass",
        _SCENARIOS + "notice_of_a_death",
    ),
    Fault(
        "direct links: the node resends nothing before an ordered RPC",
        "brokers/peers/relay.py",
        "self.resend_from_links(process)",
        "pass",
        _SCENARIOS + "resend_its_call",
    ),
    Fault(
        "direct links: the node resends nothing at a stall",
        _NODE,
        "end.last_at_tick > log.settled",
        "False",
        _SCENARIOS + "stalled_link_delays",
    ),
    Fault(
        "direct links: the node resends nothing at a close",
        _NODE,
        "            self._resend(end, log)\n            self._forward(",
        "            self._forward(",
        _SCENARIOS + "reset",
    ),
    Fault(
        "direct links: a sender stays on a stalled link",
        _TABLE,
        "header.resent <= link.acked_on_link",
        "True",
        _UNIT + "arrives_once",
    ),
    Fault(
        "direct links: a duplicate is delivered",
        _TABLE,
        "        if number <= link.delivered or number in link.early:\n",
        "        if number <= link.delivered:\n"
        "            self._arrived.append(message)\n"
        "        if number <= link.delivered or number in link.early:\n",
        _SCENARIOS + "idle_link",
    ),
    Fault(
        "direct links: a message does not wait for an earlier one",
        _TABLE,
        "elif number == link.delivered + 1:",
        "elif True:",
        _UNIT + "first_message",
    ),
    Fault(
        "direct links: the node sends no end marker",
        _NODE,
        "self._forward(end, [end_marker(end.id)])",
        "pass",
        _SCENARIOS + "idle_link",
    ),
    Fault(
        "direct links: the end marker overtakes what has arrived",
        _TABLE,
        "link.wire.drain()",
        "pass",
        _UNIT + "end_marker",
    ),
    Fault(
        "direct links: a process gets no end marker at the loss of a node",
        _NODE,
        "elif not end.label:",
        "elif False:",
        _SCENARIOS + "loses_another",
    ),
    Fault(
        "direct links: a process ignores is_revoked",
        _TABLE,
        "link.is_closed or header.is_revoked:",
        "link.is_closed:",
        _UNIT + "revoked",
    ),
    Fault(
        "direct links: the node does not set is_revoked",
        _NODE,
        "end.log.header.is_revoked = True",
        "pass",
        _SCENARIOS + "after_a_rejoin",
    ),
    Fault(
        "direct links: a link outlives the loss of a node",
        "brokers/cluster.py",
        "self.direct_links.node_lost(peer)",
        "pass",
        _SCENARIOS + "loses_another",
    ),
    Fault(
        "direct links: the node does not shut a socket down",
        _NODE,
        "end.socket.close()",
        "pass",
        _SCENARIOS + "loses_another",
    ),
    Fault(
        "direct links: a link goes on after an interrupted send",
        _TABLE,
        "link.is_sending = True",
        "pass",
        _UNIT + "interrupt",
    ),
    Fault(
        "direct links: a late acknowledgement lowers an earlier one",
        _TABLE,
        "acked > link.acked_on_link:\n                header.acked = max(acked, header.acked)",
        "True:\n                header.acked = acked",
        _UNIT + "late_acknowledgement",
    ),
    Fault(
        "direct links: the log overwrites unacknowledged messages",
        _LOG,
        "header.acked >= self._last_in_other",
        "True",
        "tests/property/test_resend_log.py",
    ),
    Fault(
        "direct links: the node skips a message that it has missed in a scan",
        _LOG,
        "record.previous <= settled < record.number",
        "settled < record.number",
        _UNIT + "during_a_scan",
    ),
    Fault(
        "direct links: a resent message discards the fragments of another",
        "zray/protocol/relay.py",
        " and payloads[-1:] != [NUMBERED]",
        "",
        _UNIT + "two_fragments",
    ),
)
