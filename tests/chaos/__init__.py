"""Chaos tests: real processes are killed at random while they work.

load.py      a driver that runs a random mix of features and checks every get
rounds.py    kills workers and drivers of one node, and checks for leaks
callers.py   kills journaled actors and their callers
machines.py  three voter nodes that can be powered off, paused and restarted
clients.py   key-value clients that record their histories
voters.py    injects faults into those nodes, and checks linearizability
laps.py      a program whose result must not depend on faults
hour.py      runs laps.py during the faults of voters.py, and compares with a clean run
test_*.py    short runs for the test suite
"""
