"""The bank checker: money moves between durable actors and keys on three hosts, during faults.

accounts.py  the single actors and the keys, which keep ledgers and do not deduplicate
teller.py    a driver that orders and interrupts transfers, and logs their outcomes
clerk.py     a driver that opens, reads and upgrades the accounts for the checker
oracle.py    checks the ledgers against each other and against the tellers' logs
cluster.py   three nodes on separate hosts, which keep their directories
checker.py   draws the faults from a seed, and audits after each round
__main__.py  the long run: ``python -m tests.netns.bank --seconds 1800 --seed 1``
"""
