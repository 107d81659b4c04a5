"""The processes of a node: how drivers and workers start, connect, get messages and exit.

Workers are forked from a zygote that has already imported everything, so a new worker takes only
milliseconds.

Files (P = pure state machine, S = does I/O):
    loop.py            S  the event loop's poller, clock, timers and coroutines
    futures.py         P  the futures that those coroutines await
    requests.py        S  matches replies to requests
    worker_pool.py     S  the zygote and the worker processes: fork, output, signals, exit
    zygote_process.py  S  starts the zygote
    failed_starts.py   P  blames a runtime_env for workers that die in a new interpreter
    hash_seed.py       S  one PYTHONHASHSEED for all workers of a cluster
    jobs.py            P  the job and the owner in a worker's environment
    job_files.py       S  deletes the files of a detached job with its record
    registry.py        S  the table of connected processes
    outbox.py          P  the ordered list of commands that a state machine emits
    sender.py          S  sends messages and replies to local and remote processes
    deferred_calls.py  S  defers RPCs that name an object or actor that is not known yet
    unread_streams.py  P  holds back what must follow the RPCs on a paused stream
    exit_status.py     S  reads the exit status of drivers
    handshake.py       S  accepts new connections and validates their HELLO
    outcomes.py        S  serializes errors that arise in the node
    log_rotation.py    S  bounds the size of a long-running node's log files
"""
