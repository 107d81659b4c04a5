"""The Global Control Store: what a cluster knows, whoever of it dies.

What    A process of its own beside the head node. Nodes send it batches of commands; each happens
        exactly once, in one commit with its batch.
Never   speaks to a driver or a worker; unpickles a value.
Spec    docs/explanation/architecture.md, "The GCS and lineage".

Map (P = pure machine, S = shell)

    commands.py     P  the table of commands, with the checks of their fields
    rules.py        P  what each command does: (state, fields, now) -> (result, writes)
    ends.py         P  those for the ends of nodes, jobs and actors
    pruning.py      P  which of them are forgotten
    code_gc.py      P  deletes stored code when no job or detached actor can use it
    machine.py      P  sessions: batches of commands, each exactly once, one commit a batch
    requests.py     P  what was asked and is not done; it waits for who takes no answers
    loads.py        P  the load table: which rows each who watches it was told of
    watchers.py     P  who watches which range, and what each was told
    replica.py      P  declares nodes dead when their lease ends, and frees the names of their
                       actors; runs the machine and the watchers
    group.py        P  who votes on what the tables have
    consensus.py    P  who leads the voters, and what is committed
    followers.py    P  what the leader knows of each other voter
    voter_frames.py P  messages between voters, packed and checked
    tables_copy.py  P  the tables on their way to a voter that lacks more than the log has
    backup.py       P  the tables for a backup, in parts
    anew.py         S  a new cluster with the tables of an old one
    voter.py        S  log, tables and consensus; a replica while it leads
    server.py       S  the process: poll loop round the voter
    relief.py       S  answers beats while a commit waits for the disk
    relayed.py      P  who speaks to it: by a connection of its own, or brought by the head's node
    permissions.py  P  what the key of a client or a gateway may ask
    wire.py         P  messages between nodes and GCS, packed and checked
    records.py      P  what is known of each actor, job and node, and how it is stored
    alone.py        P  the same rules, applied by a node to tables of its own
"""
