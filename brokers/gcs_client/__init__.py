"""This node's side of the Global Control Store: its session, and the tables as it sees them.

What    The GCS of a cluster is a process beside the head node. Other nodes reach it through the
        head's links; a node alone has its own tables.
Never   decides what a command does: that is gcs/.

Files (P = pure state machine, S = does I/O):

    session.py              P  asks, repeats, beats, for a node's poll loop
    leader_tracker.py       P  which voter leads the GCS, and where
    admin.py                P  what people ask, and want, of those that share the tables
    add_member.py           P  how the GCS process beside this node becomes one of several
    leadership_transfer.py  P  how a node that ends lets go of the lead and its vote
    successor.py            P  which node the GCS names as this one's successor
    watches.py              P  ranges of the tables that a session follows without a gap
    acl.py                  S  the list of keys, a row of the GCS
    connection.py           S  this node's session with the GCS process
    shared_tables.py        S  what a program finds from anywhere: the interface, and a node's own
    tables.py               S  the same, asked of the GCS
    function_table.py       S  code of functions, from and to the homes of the jobs that run it
    process.py              S  the GCS process beside the head node
    watchdog.py             P  when a GCS process that says nothing is replaced
    proxy.py                S  the sessions of other nodes, carried between their links and the GCS
    raft_transport.py       S  what GCS processes say to each other, brought from node to node
    frames.py               P  frames to and from the GCS in pieces that a link carries
"""
