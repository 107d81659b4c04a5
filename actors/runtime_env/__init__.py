"""Applies a runtime_env and resource limits to a worker.

Files (P = pure state machine, S = does I/O):

    activation.py        S  what a worker has around it by its runtime_env
    pip_environments.py  S  environments of packages, each made once on a machine
    file_cache.py        S  folders of files, each unpacked once on a node
    accelerators.py      S  which GPUs and other devices user code sees
    thread_limits.py     S  how many threads numpy and torch compute with
"""
