"""The soak test: churns every kind of operation on one cluster, and reports what grows.

__main__.py    the command, and its loop of rounds
service.py     the long-lived durable service, whose totals the rounds check
operations.py  one function for each kind of operation
visitors.py    the drivers, jobs and nodes that come and go
growth.py      samples memory, disk and descriptors, and decides whether a curve is flat
"""
