"""Executes actor methods. Start with mailbox.py.

Calls:
    mailbox.py             the state machine that decides which call starts next
    load_shedding.py       the state machine that skips the calls that cannot finish in time
    slow_callers.py        finds the callers that do not read their results (backpressure)
    dispatcher.py          its I/O layer
    executor.py            the interface that reports and quiesces the calls of any actor
    plain_executor.py      its implementation for actors without a journal
    call_journal.py        the steps that a journal adds to the path of a call
    call_executor.py       runs one call and sends its reply
    thread_pool.py         the threads of an actor with concurrent synchronous methods
    event_loop.py          the event loop of async actors
    concurrency_groups.py  a further loop for each concurrency group
    serial_loop.py         runs the async methods of a journaled actor in the dequeuing thread
    batches.py             turns several calls into one, and splits its result
    incarnations.py        matches each call to the incarnation that it is meant for
    timer_clock.py         the clock of stored timers, which the wall clock does not move
    self_waits.py          detects an actor that waits for a call to itself
    edge_chasing.py        the rule of the probes that find a cycle of waits between actors
    deadlocks.py           its I/O layer
    awaited_calls.py       finds what a running call is waiting for

The life of an actor:
    instance.py            one actor: its instance, its methods and its mailbox
    crashes.py             turns the exceptions that a RestartPolicy lists into crashes
    exit_requests.py       makes sys.exit() end the actor, even if the exception is caught
    background_work.py     the asyncio tasks and threads that run beside the calls
    background_errors.py   reports the exceptions of such tasks
    delayed_callbacks.py   gives each call_later() of user code such a task
    stop_hook.py           ends that work before a last save
    references.py          follows references from running code and from globals

Changes of code:
    code_changes.py        the progress of one change
    versions.py            the class that a journaled actor runs, and its sources
    quiescence.py          brings an async or threaded actor to rest
    bytecode.py            finds the `while` loops of a function
    saved_state.py         encodes the state of an actor without a journal
    resources.py           finds the attributes that cannot move to another process
"""
