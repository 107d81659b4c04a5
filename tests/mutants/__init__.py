"""Mutation tests: known bugs, each with the test that must detect it.

``scripts/mutants`` injects one bug at a time into a copy of the tree, and fails if the bug's test
still passes. tests/house/test_mutants.py checks that every mutant still matches the code.
"""
