"""Runs a tier of the tests in three concurrent processes, for scripts/test and .ci/run.

__main__.py   the command line, and the loop that starts processes and collects their results
plan.py       selects and orders the tests of each tier, without I/O
schedule.py   decides what starts next, what is retried and whether the run passes, without I/O
process.py    runs one part, isolated from the others
plugin.py     the pytest plugin that lists tests, selects them and reports their results
checkout.py   reads the commit, the changed files and the checksum of the tree
progress.py   stores the results of `--all`, so that an interrupted run can continue
report.py     the summary, the times of the tests, and the list for `--last-failed`
"""
