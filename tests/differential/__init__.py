"""A differential test of the rule that a value arrives exactly as it was sent.

program.py generates a random program from a seed and executes it. runner.py runs that program
twice, once on reference.py (sequential execution with cloudpickle round trips) and once on a zray
cluster, and compares the two traces. values.py generates, mutates and describes the values.
fill_store.py is a second program that reuses the store's memory after the first has disconnected.

Run ``python -m tests.differential --help`` for long runs and for repeating a failure.
"""
