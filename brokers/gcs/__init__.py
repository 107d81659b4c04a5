"""The Global Control Store: what a cluster knows, whoever of it dies.

What    A process of its own beside the head node. Nodes send it batches of commands; each happens
        exactly once, in one commit with its batch.
Never   speaks to a driver or a worker; unpickles a value.
Spec    docs/explanation/architecture.md, "The GCS and lineage".

Files (P = pure state machine, S = does I/O):

    commands.py          P  the table of commands, with the checks of their fields
    apply.py             P  what each command does: (state, fields, now) -> (result, writes)
    apply_deaths.py      P  those for the ends of nodes, jobs and actors
    gc.py                P  which of them are forgotten
    code_gc.py           P  deletes stored code when no job or detached actor can use it
    state_machine.py     P  sessions: batches of commands, each exactly once, one commit a batch
    requests.py          P  what was asked and is not done; it waits for who takes no answers
    load_reports.py      P  the load table: which rows each who watches it was told of
    watches.py           P  who watches which range, and what each was told
    leader.py            P  declares nodes dead when their lease ends, and frees the names of their
    snapshot.py          P  the tables on their way to a voter that lacks more than the log has
    backup.py            P  the tables for a backup, in parts
    restore.py           S  a new cluster with the tables of an old one
    raft_node.py         S  log, tables and consensus; a replica while it leads
    server.py            S  the process: poll loop round the voter
    heartbeat_thread.py  S  answers beats while a commit waits for the disk
    proxied_clients.py   P  who speaks to it: by a connection of its own, or brought by the head's
    permissions.py       P  what the key of a client or a gateway may ask
    wire.py              P  messages between nodes and GCS, packed and checked
    records.py           P  what is known of each actor, job and node, and how it is stored
    standalone.py        P  the same rules, applied by a node to tables of its own
"""
