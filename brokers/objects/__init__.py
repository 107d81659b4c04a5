"""Objects of this node: who refers to each, where its bytes lie, when they go.

What    The directory counts references and knows every place of an object; the allocator gives out
        shared memory, and what does not fit goes to files.
Never   reads a value.

Files (P = pure state machine, S = does I/O):

    directory.py           P  who holds, who refers, what is lost
    ownership.py           P  which node keeps the books of an object, also when its home is dead
    ownership_transfer.py  S  what successors of dead homes and the other nodes tell each other
    restart_pins.py        P  what the last life of an actor had held, until the next one has it
    reconstruction.py      P  lost objects: which task made each, and when it may run again
    orphaned_results.py    P  results whose maker died, perhaps before it told their owner
    types.py               P  what the directory keeps of an object, and what it commands
    allocator.py           P  extents of shared memory: lease, recycle, seal
    reclaim_requests.py    P  who has not answered yet what memory it can give back
    fallback_allocator.py  P  the same on disk, for what has no room beside objects in use
    store.py               S  who has which extent, and what goes to disk when memory is full
    spill.py               S  files of objects that did not fit
    spill_thread.py        S  the thread that writes and reads them
    locality.py            P  where the inputs of a task are
    remote_objects.py      S  objects of and at other nodes: holds, pulls, serving
    inline_transfer.py     S  values of middle size, sent with the answer where they are
    borrow_barrier.py      P  what is said to a node waits until what is held was counted
    deferred_pulls.py      P  pulls that wait for the link to who has the object
    drain.py               P  what a node that leaves keeps for others goes home
    replication.py         P  objects that are to be at two nodes
"""
