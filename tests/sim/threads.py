"""What threads would make of a simulated program, which has one.

What    shared() has tasks seem as quick, half of the time, as those that several threads wait for
        may be. So they go to leased workers together, and come back from them.
        in_rounds() has most of those that are submitted together seem a round.
Never   draws: seeds go on as they did where nobody has a lease.
"""

from __future__ import annotations

from zray.protocol.limits import LINE_S
from zray.session.leases import Leases
from zray.session.rounds import Rounds


def shared(leases: Leases, now: float) -> Leases:
    """Return the leases of a process as if its threads shared them."""
    leases.is_quick = bool(leases.held) and int(now / LINE_S) % 2 == 0
    return leases


def in_rounds(rounds: Rounds, now: float) -> None:
    """Have the next tasks of a driver taken for a round, mostly."""
    chance = int(now * 1e7)
    rounds.resources = {"CPU": 20000, "disk": 10000}
    rounds.expected, rounds.is_awaited = 12 * (chance % 4 > 0), lambda: chance % 3 > 0
