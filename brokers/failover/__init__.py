"""Failover and lineage reconstruction: recovery from the death of another node.

Files (P = pure state machine, S = does I/O):
    object_recovery.py  S  records which task created an object, and resubmits it after a loss
    actor_adoption.py   S  keeps living actors running when their owner node dies
    actors.py           S  prepares this node's actors for failover, and takes over a dead node's
    lineage.py          S  finds the tasks of a dead node's objects in the replica of its lineage
    revival.py          S  revives named detached actors that no live node knows any more
    revival_policy.py   P  decides which copy of a journal is usable, and which is obsolete
    revival_texts.py    P  explains why an actor with a journal is not running
    in_sync_sets.py     P  holds replies back until the catalog lists the copies that have them
    journal_catalog.py  S  the records of those actors, in the GCS or on a standalone node
    journal_claims.py   S  starts a new actor on the journal of an earlier one
    journaled_names.py  S  creations, lookups and deletions of names that have a journal
    lost_jobs.py        S  restarts the detached jobs that no live node knows any more
    disk_jobs.py        S  runs syncs and repairs outside the event loop
"""
