"""The layout of a journal's RUNNING cell: the sequence number of a call, a mark and two flags."""

REPLAYING = 1 << 62
BLOCKED = 1 << 61
"""A crash is not the call's fault: it is blocked in a shared worker, or a later start failed."""
MARK_UNIT = 1 << 44
MARK_MASK = BLOCKED - MARK_UNIT
"""A counter that advances after a record. A replica that has the count has the record too."""
NUMBER_MASK = MARK_UNIT - 1
