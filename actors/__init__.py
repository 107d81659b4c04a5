"""The worker process, which runs tasks and actors; imported as zray.actors.

A worker receives work, runs user code in order, and sends the results straight to the callers. It
never imports zray.brokers and never decides where anything runs. It is also a client like any
driver, so user code may call zray.get() and .remote() without a second code path. Start with
worker_loop.py.

Packages:
    embedded/     serves actors inside the event loop of a program that embeds zray
    keyed/        the shards of zray.KeyedActors
    methods/      executes actor methods: serially, in threads or on an asyncio loop
    process/      the zygote, and the start, fencing and cleanup of worker processes
    replay/       recovers actors by deterministic replay; deduplicates repeated calls
    runtime_env/  applies a runtime_env, visible devices and thread limits to a worker
    tasks/        executes tasks, with cancellation, prefetching and work stealing
    telemetry/    events, statistics, log prefixes, stack dumps and the debugger

Files (P = pure state machine, S = does I/O):
    __main__.py           S  the entry point of the zygote and of exec'ed workers
    worker_loop.py        S  the main loop, and the handlers of incoming messages
    execution_context.py  S  the interface between the executors and their process
    work_queue.py         P  the queue of task ranges, calls, and actor starts and ends
    generators.py         S  runs generators, with backpressure
    multiple_returns.py   S  splits a result into several return values
    load_failures.py      S  explains why this node cannot load a task or an actor
    values.py             S  loads arguments and encodes results
    result_batcher.py     S  coalesces results into messages
    current_task.py       S  tracks the running task of each thread and coroutine
"""

# This package must not be confused with a user's own "actors". Loading its files under two names
# would also create a second copy of every class, which isinstance() would not recognize.
if __name__ != "zray.actors":
    raise ImportError(f"import zray.actors, not {__name__}: this directory is part of zray")
