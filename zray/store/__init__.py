"""The shared-memory object store and the other mapped files that a node's processes share.

This package provides access to the bytes. The node decides which process may use which extent
(brokers/objects/allocator.py).

    at_most_once.py         A worker's crash-safe record of tasks that must not run twice.
    available_memory.py     The memory that the host and the cgroups have left.
    client_locks.py         File locks that protect the extents which a disconnected client reads.
    cow_mapping.py          Copy-on-write mappings of the segment.
    fallback_allocation.py  Extents on disk, for objects that do not fit into the segment.
    lease_table.py          The expiry times of actor leases, shared with the zygote.
    memfd.py                Anonymous memory files.
    segment.py              The shared-memory segment of a node.
    started_calls.py        A worker's crash-safe record of the actor calls that have started.
    views.py                Zero-copy views of objects, one for each reader.
"""
