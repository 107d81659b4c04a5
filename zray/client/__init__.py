"""A process of users' code as its node sees it: a driver, or a worker.

What    One session (zray/session/, the machine) with sockets, threads and shared memory around it;
        what the API and a worker do through it.
Never   starts a node, or imports one.

    runtime.py       submit, call, put, get, wait: what everybody uses; the limit of pending calls
    gets.py          what get() waits for: one value, many, a map
    waits.py         the waits for some of many refs
    awaits.py        futures of asyncio, for refs
    futures.py       of concurrent.futures, for refs
    arguments.py     of a call, on their way out
    slab.py          one shared object for the mid-sized arguments of many calls
    maps.py          the items of f.map()
    environments.py  what a task has around it, as variables of its process
    sent_files.py    folders and modules that go there
    groups.py        what a process knows of placement groups when it submits
    connection.py    sockets and threads around the session; get() blocks here, and reads itself
    sending.py       its half that sends
    duties.py        what has to happen while nobody calls, and when
    background.py    the thread that does so
    inbox_loop.py    what an event loop that reads the inbox instead is told
    turns.py         threads that wait while another one reads the inbox, and who wakes them
    questions.py     requests to the node, and their answers
    objects.py       values of this process: inline bytes, or extents of shared memory
    extents.py       which shared memory this process may write to
    cycles.py        garbage that keeps some of it
    execution.py     one run of user code in a worker
    origins.py       what was made of what, for the lineage
    metrics.py       users' own figures, until the node is told
    deferred.py      calls that a finalizer or a handler makes in the middle of our own work
    report.py        what a process says of itself when its node asks
    logs.py          what workers print, at the driver
    progress.py      progress bars of many processes, at the driver
    unheard.py       errors that nobody asked for
    ends.py          how a client ends that can't connect, or is not wanted
    data_calls.py    arguments that nobody unpickles
    gateway.py       the runtime of a driver with a gateway's key
"""
