"""What people ask of the running system: status, state, why something waits, what is wrong.

What    Answers from the books of the other rooms, merged over all nodes where that is asked.
Never   changes anything.

Files (P = pure state machine, S = does I/O):

    interfaces.py       S  the parts of a node by name, which all of these are handed
    local_handlers.py   S  what a node answers of itself, whoever asks
    cluster_queries.py  S  what processes ask of the whole cluster, merged
    peer_queries.py     S  questions to nodes, in pages, with a deadline for each
    incremental.py      S  long answers, a few milliseconds in each wake
    scatter_gather.py   P  who has answered a question, who is waited for, who said nothing
    process_queries.py  S  what the processes of this node run and have run, and wait for
    filters.py          P  which rows a question asks for
    state_rows.py       S  rows of the state API; task_rows.py those of tasks and events, gcs_rows.
    scatter_gather.py          P  rows of several nodes that tell of the same thing
    usage.py            S  CPU time and memory of processes and the machine
    lineage_rows.py     S  ledgers without the arguments of tasks, and where tasks have run
    node_status.py      S  what a node tells people of itself
    health.py           S  what is wrong with a node and its cluster
    explain.py          S  why something waits, as far as this node knows
    pending_reasons.py  S  of that, why a task or an actor has no worker
    wait_graph.py       P  the way from what waits to what it waits for; deadlocks
    deadlock.py         P  which waits for resources can't end by themselves
    deadlock_monitor.py S  reports them
"""
