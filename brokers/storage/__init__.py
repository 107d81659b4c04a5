"""On-disk storage: the GCS tables in LMDB, their write-ahead log, and the lineage logs.

This package handles durability, corruption, full disks and file formats, and is the only one in
brokers/ that imports lmdb. It treats values as opaque bytes. A forked child must not use it.

Files (P = pure state machine, S = does I/O):
    store.py          P  the interface of a store: entries, writes, changes and watches
    write_batch.py    P  uncommitted writes, with reads that fall through to the store
    memory_store.py   P  a store that lives only in memory
    lmdb_store.py     S  a store on one LMDB environment
    watch_history.py  P  the recent changes in memory, from which watches are served
    wal_records.py    P  the record format of the write-ahead log, and the detection of gaps
    wal.py            S  the write-ahead log, in preallocated files
    wal_store.py      S  the GCS's store: a write-ahead log in front of LMDB
    voter_id.py       S  the Raft member id that is stored with the tables
    write_behind.py   S  buffers commits in memory while the disk is full
    lineage_log.py    S  an append-only log of records, in segments with a size limit
    lmdb_env.py       S  one LMDB directory: its lock, fork guard, durability and errors
    checkpoint.py     S  keeps one LMDB state intact across a power loss
    fsync_thread.py   S  syncs files once a second in the background
    sync_timer.py     S  times syncs, so that a health check can name a slow disk
    recovery.py       S  sets a damaged directory aside and runs salvage.py to copy its intact part
"""
