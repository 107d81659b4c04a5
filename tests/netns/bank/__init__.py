"""The bank checker: money moves between durable actors on three nodes while faults are injected.

accounts.py  the actors, which keep ledgers and do not deduplicate
teller.py    a driver that orders transfers and logs their outcomes
oracle.py    checks the ledgers against each other and against those logs
cluster.py   three nodes in network namespaces, which keep their directories
checker.py   draws the faults from a seed, and audits after each round
__main__.py  the long run: ``python -m tests.netns.bank --seconds 1800``
"""
