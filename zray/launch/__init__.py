"""Nodes as processes, and how to find them.

What    Settings in, a node that runs out; for init(), for `zray-node`, for tests.
Never   is imported by a node or a worker.

    config.py  settings: arguments, ZRAY_* variables and files, in this order
    discovery.py         where a driver goes: to a node that runs here, or to one of its own
    nodes.py          starts a node process and waits until it is ready
    node_address.py   which node an address means
    admin_client.py       looks at a node, or stops it, without being a driver of it
    preflight.py   what a program has done to its process before init(), and may stand in the way
"""
