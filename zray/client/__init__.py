"""A process of users' code as its node sees it: a driver, or a worker.

What    One session (zray/session/, the machine) with sockets, threads and shared memory around it;
        what the API and a worker do through it.
Never   starts a node, or imports one.

    core_worker.py       submit, call, put, get, wait: what everybody uses; the limit of pending
    calls
    get.py          what get() waits for: one value, many, a map
    wait.py         the waits for some of many refs
    asyncio_futures.py        futures of asyncio, for refs
    thread_futures.py       of concurrent.futures, for refs
    arguments.py     of a call, on their way out
    slab.py          one shared object for the mid-sized arguments of many calls
    maps.py          the items of f.map()
    runtime_env.py  what a task has around it, as variables of its process
    runtime_env_upload.py    folders and modules that go there
    placement_groups.py        what a process knows of placement groups when it submits
    connection.py    sockets and threads around the session; get() blocks here, and reads itself
    sender.py       its half that sends
    periodic.py        what has to happen while nobody calls, and when
    io_thread.py    the thread that does so
    inbox_loop.py    what an event loop that reads the inbox instead is told
    leader_follower.py         threads that wait while another one reads the inbox, and who wakes
    them
    rpc.py     requests to the node, and their answers
    store_client.py       values of this process: inline bytes, or extents of shared memory
    buffer_pool.py       which shared memory this process may write to
    cyclic_gc.py        garbage that keeps some of it
    task_context.py     one run of user code in a worker
    lineage_reporter.py       what was made of what, for the lineage
    metrics.py       users' own figures, until the node is told
    deferred_calls.py      calls that a finalizer or a handler makes in the middle of our own work
    debug_state.py        what a process says of itself when its node asks
    driver_logs.py          what workers print, at the driver
    progress.py      progress bars of many processes, at the driver
    unhandled_errors.py       errors that nobody asked for
    ends.py          how a client ends that can't connect, or is not wanted
    data_calls.py    arguments that nobody unpickles
    gateway.py       the runtime of a driver with a gateway's key
"""
