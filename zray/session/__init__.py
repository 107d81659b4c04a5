"""The state of a client (a driver or a worker): its references, tasks and actor calls.

These state machines share one outbox and one table of outcomes. They open no sockets, read no
clocks, start no threads and never pickle; zray/client is their I/O layer.

    session.py              the entry point, with one handler for each message
    outbox.py               the messages and RPCs that are waiting to be sent
    reference_counter.py    reference counting within the process
    eager_results.py        credit for the medium results that remote workers send in replies
    task_submitter.py       batching, routing and retries of tasks
    batches.py              task classes and batches of tasks
    dependency_resolver.py  calls that wait for their reference arguments
    ready_tasks.py          batching of tasks whose dependencies have resolved
    worker_leases.py        leased workers, which receive tasks directly
    actor_submitter.py      ordered delivery of actor calls across restarts
    route_fields.py         the properties of an actor that its handles carry
    routes.py               the location and the pending calls of one actor
    watches.py              the pending results of zray.watch()
    generators.py           the consumer's side of generator tasks, with backpressure
    wait_set.py             a set of objects that a caller waits for
    unhandled_errors.py     errors that the program has not retrieved
    debug_state.py          pending tasks and calls, described for the state API
"""
