"""What is kept on disk: LMDB environments, and ledgers that only grow at their end.

What    One place for durability, damage, full disks and format numbers. Nothing else imports lmdb.
Never   knows what a record means; is used in a forked child.

Files (P = pure state machine, S = does I/O):

    store.py          P  the interface: entries, writes, changes; State, Writable, Store
    write_batch.py    P  writes that are not committed yet, read through to the store
    memory_store.py   P  a store that ends with its process
    lmdb_store.py     S  LmdbStore: a store on one LMDB environment
    watch_history.py  P  recent changes in memory, and the watches on them
    wal_records.py    P  the records of a log, and what is missing between them
    wal.py            S  the log of the GCS: entries in files that are made ahead
    wal_store.py      S  LoggedStore: the GCS's tables behind its log
    voter_id.py       S  which voter a directory is
    write_behind.py   S  a store whose disk may be full: what it does not take waits in memory
    lineage_log.py    S  records, append-only, in segments with a byte cap
    lmdb_env.py       S  one LMDB directory: lock, fork guard, durability, typed errors
    checkpoint.py     S  the state that a power loss leaves
    fsync_thread.py   S  syncs once a second
    recovery.py       S  what is damaged is set aside, and salvage.py copies what can be read of it
"""
