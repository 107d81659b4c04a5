"""Differential tests, which compare programs on zray with the same programs without it.

test_differential.py checks that a value arrives exactly as it was sent.
program.py generates a random program from a seed and executes it. runner.py runs that program
twice, once on reference.py (sequential execution with cloudpickle round trips) and once on a zray
cluster, and compares the two traces. values.py generates, mutates and describes the values.
fill_store.py is a second program that reuses the store's memory after the first has disconnected.

Run ``python -m tests.differential --help`` for long runs and for repeating a failure.

test_corpus.py checks that code in a task or an actor behaves as it does in plain Python. corpus/ is
a user's project with one file of items for each subject. corpus_runner.py runs such a file as the
oracle or as a driver, on the nodes of conftest.py. test_programs.py has whole programs.
"""
