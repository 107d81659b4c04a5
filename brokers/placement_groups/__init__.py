"""Placement groups: resources reserved on several nodes, all or none.

What    One node coordinates all groups of a cluster: it prepares, decides and commits. Every node
        keeps the bundles that are reserved on it.
Never   runs a task or an actor: those draw from a bundle's account (brokers/resources/bundles.py).

Files (P = pure state machine, S = does I/O):

    manager.py               S  what is asked of them here, and what is reserved here
    reservations.py          P  a node's bundles: prepared, committed, open, leaving
    coordinator_election.py  S  who coordinates, and what that node does for all
    coordinator.py           P  gets a group its bundles: prepare, decide, commit
    strategies.py            P  where the bundles of a group go
    table.py                 P  the table of groups, as every node follows it
    transactions.py          P  what changes the table
    store.py                 P  where the table is: in this node, or in the GCS
    gcs_store.py             P  the latter
"""
