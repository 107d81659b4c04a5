"""How much there is of everything, how much is taken, and which node has room.

What    Pure arithmetic on CPU, GPU, memory and custom amounts, in 1/10000.
Never   starts anything: schedulers ask here and decide there.

Files (P = pure state machine, S = does I/O):

    node_resources.py   P  amounts
    usage_estimates.py  P  what functions have used, beside what they ask for
    bundles.py          P  the accounts of open bundles, from which tasks and actors draw
    load_table.py       P  what is known of the load of all nodes
    node_selection.py   P  the best node for one request; scheduling/borrowing.py says when to ask
"""
