"""A seeded fault test on separate hosts, in the manner of Jepsen's nemesis.

client.py    a program that uses names, kv and actors, and logs each operation
model.py     checks those logs
runner.py    draws the faults from a seed, and starts clients on every host during each
__main__.py  the long run: ``python -m tests.netns.nemesis --seconds 1800``
"""
