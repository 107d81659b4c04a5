"""Executes actor methods. Start with mailbox.py.

Calls:
    mailbox.py             the state machine that decides which call starts next
    dispatcher.py          its I/O layer
    call_executor.py       runs one call and sends its reply
    thread_pool.py         the threads of an actor with concurrent synchronous methods
    event_loop.py          the event loop of async actors
    concurrency_groups.py  a further loop for each concurrency group
    serial_loop.py         runs the async methods of a journaled actor in the dequeuing thread
    batches.py             turns several calls into one, and splits its result
    incarnations.py        matches each call to the incarnation that it is meant for
    reply_cache.py         keeps the replies that a broken peer link may lose
    timer_clock.py         the clock of stored timers, which the wall clock does not move
    dead_callers.py        drops what is kept for callers that are gone for good
    self_waits.py          detects an actor that waits for a call to itself
    edge_chasing.py        the rule of the probes that find a cycle of waits between actors
    deadlocks.py           its I/O layer
    awaited_calls.py       finds what a running call is waiting for
    early_ready.py         answers __ray_ready__ while a resuming actor finishes old calls

The life of an actor:
    actor_executor.py      creates and ends actors, and chooses where their methods run
    instance.py            one actor: its instance, its methods and its mailbox
    crashes.py             turns the exceptions that a RestartPolicy lists into crashes
    exit_requests.py       makes sys.exit() end the actor, even if the exception is caught
    background_work.py     the asyncio tasks and threads that run beside the calls
    background_errors.py   reports the exceptions of such tasks
    references.py          follows references from running code and from globals

Changes of code:
    unfinished_work.py     the asyncio tasks that an upgrade lets finish
    upgrade.py             the worker's side of zray.upgrade() and of other reloads
    code_changes.py        the progress of one change
    versions.py            the class that a journaled actor runs, and its sources
    quiescence.py          brings an async or threaded actor to rest
    consumers.py           finds the consumers of queues that have items in progress
    init_rerun.py          runs __init__ again without a change of the state
    resources.py           finds the attributes that cannot move to another process
    handover.py            the checkpoint with which an actor without a journal moves
"""
