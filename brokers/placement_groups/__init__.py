"""Placement groups: atomic reservation of resource bundles on several nodes.

One elected node coordinates all groups of a cluster with two-phase commit, and every node is a
participant for the bundles reserved on it. The decisions are stored in a table of the GCS. A
standalone node keeps that table in memory and runs the same code. Tasks and actors draw from a
bundle through brokers/resources/bundles.py.

Files (P = pure state machine, S = does I/O):
    reservations.py          P  the participant side of two-phase commit: this node's bundles
    coordinator_election.py  S  elects the coordinator, and carries out its commands
    coordinator.py           P  the coordinator side of two-phase commit
    strategies.py            P  assigns bundles to nodes: PACK, SPREAD and their strict forms
    table.py                 P  the table's format, and each node's mirror of it
    transactions.py          P  the conditional writes to the table
    store.py                 P  the interface to the table, and its in-memory implementation
    gcs_store.py             P  the implementation of that interface on the GCS
"""
