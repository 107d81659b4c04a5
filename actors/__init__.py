"""The worker process, which runs tasks and actors; imported as zray.actors.

A worker receives work, runs user code in order, and sends the results straight to the callers. It
never imports zray.brokers and never decides where anything runs. It is also a client like any
driver, so user code may call zray.get() and .remote() without a second code path. Start with
worker_loop.py.

Files:
    __main__.py           the entry point of the zygote
    worker_loop.py        the main loop: receives work, runs it and sends the results
    work_queue.py         the queue of task ranges, actor calls, and actor starts and ends
    execution_context.py  the interface between the executors and their process
    current_task.py       the task or call that each thread and coroutine runs
    actor_call.py         an actor call in the process that runs it
    kept_calls.py         receives the calls that a node keeps for an exited caller
    values.py             loads arguments and encodes results
    method_warnings.py    prints each warning about a method once
    fingerprints.py       shows whether two attempts have produced the same value
    origins.py            the provenance of the references that a task or call has created
    task_ancestry.py      gives a child task the same identity in each attempt of its parent
    unchecked_calls.py    fails a retry whose refused call nobody has read
    multiple_returns.py   splits a result into its `num_returns` values
    generators.py         runs generators and sends their items
    unread_items.py       pauses a generator whose unread items fill a share of the store
    stream_items.py       keeps the items of a generator for a repeat of its call
    result_batcher.py     coalesces results, progress reports and generator items
    reply_cache.py        keeps the replies that a broken peer link may lose
    provisional_reports.py  gives the node the reports of errors that may still be handled
    early_ready.py        answers __ray_ready__ while a resuming actor finishes old calls
    load_failures.py      explains why this node cannot load a task or an actor

Packages:
    embedded/     serves actors inside the event loop of a program that embeds zray
    keyed/        the shards of zray.KeyedActors
    lifecycle/    creates, upgrades and ends actors of every kind
    methods/      executes actor methods: serially, in threads or on an asyncio loop
    process/      the zygote, and the start, fencing and cleanup of worker processes
    recovery/     journals, commits and recovers actors; deduplicates repeated calls
    runtime_env/  applies a runtime_env, visible devices and thread limits to a worker
    tasks/        executes tasks, with cancellation, prefetching and work stealing
    telemetry/    events, statistics, log prefixes, stack dumps and the debugger
"""

# This package must not be confused with a user's own "actors". Loading its files under two names
# would also create a second copy of every class, which isinstance() would not recognize.
if __name__ != "zray.actors":
    raise ImportError(f"import zray.actors, not {__name__}: this directory is part of zray")
