"""Resource accounting: what each node has, what is in use, and which node suits a request.

Amounts of CPU, GPU, memory and custom resources are integers in units of 1/10000. This package only
counts and compares. The scheduler and the placement group coordinator act on its results.

Files (P = pure state machine, S = does I/O):
    node_resources.py   P  the resource pool of one node, and the assignment of GPUs
    usage_estimates.py  P  the measured CPU and memory usage of functions and classes
    bundles.py          P  a separate resource pool for each open placement group bundle
    load_table.py       P  the latest load report of every node
    node_selection.py   P  chooses the best node for one request
"""
