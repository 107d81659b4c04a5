"""Starts node processes and finds running ones, for init(), `zray-node` and tests.

Nodes and workers do not import this package.

    admin_client.py  Inspects or stops a node without becoming its driver.
    advertising.py   Chooses and verifies the addresses that nodes advertise.
    config.py        Resolves settings from arguments, ZRAY_* variables and files.
    discovery.py     Decides whether a driver connects to a running node or starts its own.
    node_address.py  Resolves an address to a node's directory or to a cluster.
    nodes.py         Starts a node process and waits until it is ready.
    package_check.py Warns of packages that have another major version on a node.
    preflight.py     Checks that the calling process can run zray.
"""
