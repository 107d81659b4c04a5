"""Faults that are put into the code on purpose, each with the test that must find it.

What    ``scripts/mutants`` puts one after the other into a copy of the tree, runs its test there,
        and fails where that passes.
            fault.py     what a fault is
            faults.py    the list, with the faults of the GCS
            recovery.py  those of actors that come back
            failover.py     those of what goes on when its home is lost
            raft.py    those of what voters say to each other
Never   changes the tree it is called in.
"""
