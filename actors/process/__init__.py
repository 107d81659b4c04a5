"""The life cycle of worker processes.

Files (P = pure state machine, S = does I/O):
    zygote.py           S  the preloaded process that forks and reaps workers
    forker.py           S  the zygote's forks, and its connections to templates
    template_table.py   P  decides which process forks each worker
    template.py         S  a second-level zygote that has imported the modules of `preload`
    bootstrap.py        S  starts a worker after a fork
    after_exec.py       S  resumes that start in a new interpreter
    lease_fencing.py    S  suspends the workers of actors whose lease has expired
    reaper.py           S  kills the subprocesses of dead workers
    worker_process.py   S  the execution context of a worker: code loading, flushing, exit
    forked_children.py  S  ends a task's forked child if it returns into the worker
"""
