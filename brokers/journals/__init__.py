"""A node's part in the journals of actors: replication, the catalog, claims and deletion.

zray/journal/ has the formats of the files, and actors/recovery/ writes them.

Files (P = pure state machine, S = does I/O):
    journal_replication.py  S  replicates the journals of actors to a second node
    journal_copies.py       P  restores the second copy of a journal, and reports missing copies
    journal_repair.py       S  replaces a damaged journal with its other copy
    journal_gc.py           S  deletes the journals of dead actors
    revival_policy.py       P  decides which copy of a journal is usable, and which is obsolete
    revival_texts.py        P  explains why an actor with a journal is not running
    in_sync_sets.py         P  holds replies back until the catalog lists the copies that have them
    journal_catalog.py      S  the records of those actors, in the GCS or on a standalone node
    journal_claims.py       S  starts a new actor on the journal of an earlier one
    stale_copies.py         S  detects the copies that come from an old disk snapshot
    backup_cut.py           P  makes a backup a consistent cut of all durable actors
    backup_marks.py         S  holds this node's output for a backup, and marks its journals
    disk_jobs.py            S  runs syncs and repairs outside the event loop
"""
