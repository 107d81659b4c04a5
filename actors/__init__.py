"""The actor and task runtime inside a worker process, imported as zray.actors.

What    Everything that runs user code: it takes calls in order, runs them, sends results back.
Never   imports zray.brokers, decides where something runs, allocates shared memory.
Spec    docs/explanation/architecture.md.

User code that runs here may call zray.get and .remote: the client of its process is the host's.

Files (P = pure state machine, S = does I/O):

    embedded/
    methods/
    process/
    replay/
    runtime_env/
    tasks/
    telemetry/
    __main__.py           S  argument parsing; starts the zygote
    worker_loop.py             S  one per worker: the loop, what arrives, what the node asks
    execution_context.py  S  where actors live, as their runners see it: runtime, queue, ways out
    work_queue.py         P  the queue: ranges of tasks, calls, actors to start and to end
    generators.py         S  generators, with back-pressure
    multiple_returns.py   S  the values of several returns, also of a generator that fails
    values.py             S  arguments in, outcomes out
    result_batcher.py     S  results that wait to be sent (how long: worker_loop.py)
    current_task.py       S  what runs now, per thread and coroutine
"""

# A user's own folder "actors" must never meet this one, and loading one file under two
# names would give every class in it a twin that isinstance does not recognise.
if __name__ != "zray.actors":
    raise ImportError(f"import zray.actors, not {__name__}: this folder is part of zray")
