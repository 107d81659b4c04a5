"""A node's objects: their reference counts, their locations, and the memory that holds them.

No module of this package deserializes a value.

Files (P = pure state machine, S = does I/O):

    directory.py           P  The object directory and distributed reference counting.
    types.py               P  The directory's entries and commands.
    attempts.py            P  Serves only the attempt of a task that the owner has accepted.
    ownership.py           P  The owner node of each object, and failover to a successor.
    ownership_transfer.py  S  The messages and timeouts of that failover.
    reconstruction.py      P  Lineage reconstruction of lost objects.
    restart_pins.py        P  Keeps a crashed actor's references alive until it restarts.
    orphaned_results.py    P  Results whose producer died before it reported them.
    replication.py         P  Second copies of the objects of actors that survive node loss.
    drain.py               P  Moves objects from a draining node to their owner nodes.
    locality.py            P  The sizes and locations of a task's inputs.
    remote_objects.py      S  Connects the directory to other nodes and to object transfer.
    inline_transfer.py     S  Sends medium-sized values over the peer link instead of a pull.
    shared_values.py       S  Stores an eager result that its owner passes on.
    deferred_pulls.py      P  Pulls that wait for a link to a source.
    store.py               S  Extent leases, and eviction and spilling when memory is full.
    allocator.py           P  The allocator of the shared-memory segment.
    fallback_allocator.py  P  The allocator of extents on disk.
    reclaim_requests.py    P  Tracks the requests to clients to free memory.
    spill.py               S  The files of spilled objects.
    spill_thread.py        S  The thread that writes and reads those files.
"""
