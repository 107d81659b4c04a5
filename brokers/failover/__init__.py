"""Failover and lineage reconstruction: recovery from the death of another node.

Files (P = pure state machine, S = does I/O):
    object_recovery.py    S  records which task created an object, and resubmits it after a loss
    actor_adoption.py     S  keeps living actors running when their owner node dies
    actors.py             S  prepares this node's actors for failover, and takes over a dead node's
    journal_locations.py  P  holds replies until the successor knows where their journal is
    inheritance.py        S  releases the dead nodes of which nothing is left
    lineage.py            S  finds the tasks of a dead node's objects in the replica of its lineage
    lost_jobs.py          S  restarts the detached jobs that no live node knows any more
    revival.py            S  revives named detached actors that no live node knows any more
"""
