"""The layout of a journal's RUNNING cell: the sequence number of a call, and three flags."""

REPLAYING = 1 << 62
BLOCKED = 1 << 61
"""A crash is not the call's fault: it is blocked in a shared worker, or a later start failed."""
SENDING = 1 << 60
"""The journal has recorded that the call is about to call a journaled actor."""
NUMBER_MASK = SENDING - 1
