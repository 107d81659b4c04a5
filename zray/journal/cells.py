"""The cells in the first page of a journal, which are part of its stored format.

journal.py writes the first three. All others hold the progress of the actor's calls, and in a
worker only Commits (actors/recovery/commits.py) writes them.
"""

from zray.protocol import knobs

START, END, FILE_ID = 1, 2, 8
"""The cells with the start offset, the end offset and the file id."""
RUNNING, DONE, SENT, FATAL, FATAL_COUNT = 3, 4, 5, 6, 7
"""The running call, the last committed call, the last call whose reply has been sent, and the call
whose replay last killed the actor, with how often it did. With recovery="state", FATAL has the id
of the running call (actors/recovery/attempts.py)."""
CREATED = 16
"""The cell that is 1 once __init__ has returned. It matters only before the first checkpoint."""
DIGESTS = 64
DIGESTS_MAX = knobs.tunes(64)
"""The first cell and the size of the ring of outcome checksums that are in no record yet. Both are
part of the stored format. A record has at most so many calls, so the ring never overflows."""

# RUNNING has the sequence number of a call, a mark and two flags.
REPLAYING = 1 << 62
BLOCKED = 1 << 61
"""A crash is not the call's fault: it is blocked in a shared worker, or a later start failed."""
MARK_UNIT = 1 << 44
MARK_MASK = BLOCKED - MARK_UNIT
"""A counter that advances after a record. A replica that has the count has the record too."""
NUMBER_MASK = MARK_UNIT - 1
